name: half-storage
program: program:build
execution: blocks
shards: 2
shard_batch: 3
steps: 2
