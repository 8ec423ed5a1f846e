name: load-burst
program: program:build
shards: 8
shard_batch: 16
epochs: 3
