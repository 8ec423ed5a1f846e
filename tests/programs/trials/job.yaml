name: trials
program: program:build
global_batch_size: 8
micro_batch_size: 8
steps: 2
