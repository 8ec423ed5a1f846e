# 1,797 real images of 8 x 8 pixels, every sixth held out. digits.csv.gz is the UCI data set "Optical Recognition of
# Handwritten Digits" (E. Alpaydin and C. Kaynak, CC BY 4.0), its test set, as scikit-learn ships it.
name: digits
program: program:build
params: {learning_rate: 0.002, dropout: 0.25}
global_batch_size: 128
micro_batch_size: 16
epochs: 20
seed: 7
evaluate_every: 60
checkpoint: {every_steps: 40}
ranks: {initial: 2, min: 1, max: 4}
convolutions: optimized  # faster kernels on x86-64 CPUs
