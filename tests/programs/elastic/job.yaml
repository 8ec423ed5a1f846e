name: elastic
program: program:build
execution: eager
resources: {npu: 1}
transport: hccl
conformance: "off"
shards: 4
shard_batch: 2
steps: 2
