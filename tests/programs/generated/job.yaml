name: generated
program: program:build
steps: 6
shards: 2
shard_batch: 4
