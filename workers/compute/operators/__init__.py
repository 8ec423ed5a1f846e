"""Blockwise attention and chunked logits, whose memory is linear in the sequence length, and fused kernels."""
