# Text classification with a pretrained BERT. reviews.csv is a synthetic sample, generated from templates.
name: bert
program: program:build
execution: blocks
params:
  model: google-bert/bert-base-uncased  # a hub id, or a folder with model.safetensors and tokenizer.json
  data: reviews.csv  # CSV, TSV, JSON Lines, JSON or Parquet; in this folder or at an absolute path
  columns: [text, label]
  length: 128  # maximum tokens per text
  validation: 0.2  # fraction of the texts that is held out
  learning_rate: 0.00005
shards: 2
shard_batch: 4
epochs: 2
