name: sharded
program: program:build
execution: eager
shards: 5
shard_batch: 2
steps: 4
shuffle: false
