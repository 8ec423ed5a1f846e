name: gated
program: program:build
execution: eager
shards: 4
shard_batch: 2
steps: 30
