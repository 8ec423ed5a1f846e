"""Operators whose memory is linear in the sequence length: blockwise attention and chunked logits."""
