name: padded
program: program:build
execution: blocks
global_batch_size: 4
micro_batch_size: 2
steps: 6
shuffle: false
