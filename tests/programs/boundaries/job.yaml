name: boundaries
program: program:build
shards: 2
shard_batch: 7
steps: 3
