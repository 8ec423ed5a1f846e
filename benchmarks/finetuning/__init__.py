"""Fine-tuning benchmark for a pretrained Llama, with transformers on PyTorch as the baseline."""
