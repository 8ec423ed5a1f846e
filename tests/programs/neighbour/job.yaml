name: neighbour
program: program:build
shards: 1
shard_batch: 1
steps: 1
