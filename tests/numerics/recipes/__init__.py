"""The fine-tuning and pretraining recipe, compared with transformers, TRL and Megatron."""
