"""Tiny models, texts and token files for the tests of language models."""
