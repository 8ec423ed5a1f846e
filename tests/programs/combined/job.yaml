name: combined
program: program:build
shards: 4
shard_batch: 4
steps: 100
seed: 3
