name: direct
program: program:build
execution: eager
resources: {npu: 1}
precision: {compute: bf16}
compress: {activations: fp16}
conformance: "off"
shards: 3
shard_batch: 2
steps: 13
checkpoint: {every_seconds: 0}
