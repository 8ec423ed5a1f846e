name: slow-saves
program: program:build
shards: 2
shard_batch: 7
steps: 4
checkpoint: {every_steps: 1}
