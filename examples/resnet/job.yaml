# Image classification with a pretrained ResNet-50. The folder shapes is a synthetic sample.
name: resnet
program: program:build
execution: blocks
params:
  model: timm/resnet50.a1_in1k  # a hub id or a folder
  data: shapes  # one subfolder per class; in this folder or at an absolute path
  validation: 0.2  # fraction of the images that is held out
  flip: true  # random horizontal flips
  learning_rate: 0.001
shards: 2
shard_batch: 6
epochs: 5
convolutions: optimized  # faster kernels on x86-64 CPUs
