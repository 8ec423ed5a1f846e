name: balanced
program: program:build
steps: 12
shards: 2
shard_batch: 2
