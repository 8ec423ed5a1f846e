"""Fine-tuning, pretraining and tokenization on a real service."""
