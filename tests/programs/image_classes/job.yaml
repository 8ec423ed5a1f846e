name: image-classes
program: program:build
python: requirements.txt
global_batch_size: 64
micro_batch_size: 32
epochs: 6
precision: {compute: fp16}
ranks: {initial: 2, min: 1, max: 2}
