"""Export of a checkpoint as a Hugging Face model folder or a peft adapter."""
