name: ordinary
program: program:build
conformance: on
params: {data: arrays, optimizer: adamw}
steps: 5
shards: 2
shard_batch: 4
