"""Tests of `api.finetune`."""
