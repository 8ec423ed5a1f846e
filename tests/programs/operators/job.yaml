name: operators
program: program:build
steps: 2
shards: 1
shard_batch: 2
