# The program behind `muster finetune`. settings.py and option_groups/ list all parameters and their defaults.
name: finetune
program: program:build
execution: blocks
params:
  model: HuggingFaceTB/SmolLM2-135M-Instruct  # a hub id or a folder; null trains `config` from scratch
  # config: {}  # overrides config.json

  # A language model wrote this sample. Each answer starts with "Ahoy!" and ends with "Fair winds!".
  data: chats.jsonl  # a file of the job, an absolute path, or a list of these
global_batch_size: 4
micro_batch_size: 1
epochs: 3
eval_on_start: true
