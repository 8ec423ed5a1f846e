"""Text generation on the CPU with the fine-tuning recipe's models, for checking a result."""
