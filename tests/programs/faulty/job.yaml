name: faulty
program: program:build
execution: eager
shards: 6
shard_batch: 4
steps: 24
