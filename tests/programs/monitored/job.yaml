name: monitored
program: program:build
execution: eager
shards: 4
shard_batch: 3
steps: 50
evaluate_every: 2
