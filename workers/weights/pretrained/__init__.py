"""Pretrained models: hub downloads, and streaming readers for safetensors and .ckpt files."""
