name: device-layers
program: program:build
execution: eager
shards: 4
shard_batch: 8
steps: 2
resources: {npu: 1}
precision: {compute: bf16}
