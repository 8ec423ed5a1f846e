name: digits-mindcv
program: program:build
python: requirements.txt   # each node makes an environment with mindcv for it
params: {model: mobilenet_v1_025}
shards: 4
shard_batch: 16
epochs: 4
ranks: {initial: 2, max: 4}
convolutions: optimized  # faster kernels on x86-64 CPUs
