name: dense
program: program:build
execution: eager
params: {layers: 8, width: 1024}
shards: 2
shard_batch: 2
steps: 2
