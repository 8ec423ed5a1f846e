name: architectures
program: program:build
execution: blocks
shards: 3
shard_batch: 2
steps: 3
params: {number: 0}
