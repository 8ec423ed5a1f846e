name: loader
program: program:build
shards: 3
shard_batch: 5
steps: 40
