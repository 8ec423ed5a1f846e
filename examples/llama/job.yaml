# A Llama. By default, the tiny one in config.json trains from scratch on the bytes of Python's help topics.
name: llama
program: program:build
execution: blocks
params:
  learning_rate: 0.003
  length: 64  # tokens per sample
  parts: 2  # tensor-parallel partitions, at most one per key-value head
  # model: /models/SmolLM2-135M-Instruct  # a folder with config.json and pretrained weights
  # tokens: /data/tokens.npy  # token ids from that model's tokenizer
  # config: {num_hidden_layers: 8}  # overrides config.json
  # frozen_layers: 2  # freezes the first layers, the embedding and the output head
shards: 2
shard_batch: 4
steps: 200
ranks: {initial: 2, min: 1, max: 2}
