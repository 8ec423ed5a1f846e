name: patterns
program: program:build
shards: 2
shard_batch: 8
epochs: 3
seed: 3
