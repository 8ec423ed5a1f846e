name: zoo
program: program:build
python: requirements.txt
steps: 2
shards: 1
shard_batch: 4
