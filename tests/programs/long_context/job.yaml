name: long-context
program: program:build
execution: blocks
shards: 2
shard_batch: 2
steps: 2
