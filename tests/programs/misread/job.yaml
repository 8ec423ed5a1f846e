name: misread
program: program:build
conformance: on
steps: 4
shards: 2
shard_batch: 4
