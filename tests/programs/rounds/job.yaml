name: rounds
program: program:build
execution: eager
shards: 6
shard_batch: 2
resources: {npu: 1}
conformance: "off"
checkpoint: {every_seconds: 0}
