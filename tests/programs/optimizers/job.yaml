name: optimizers
program: program:build
shards: 4
shard_batch: 7
steps: 6
params: {optimizer: groups, network: plain, trains: ""}
