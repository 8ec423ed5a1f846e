"""Streaming readers for pretrained weights in safetensors and .ckpt files."""
