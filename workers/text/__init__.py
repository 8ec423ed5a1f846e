"""Text datasets for language models: record readers, chat templates, tokenization and packing."""
