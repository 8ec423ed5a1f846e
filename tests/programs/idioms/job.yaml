name: idioms
program: program:build
shards: 3
shard_batch: 2
steps: 2
