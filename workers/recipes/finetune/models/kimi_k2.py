"""Kimi-K2: DeepSeek-V3 under another `model_type`."""

from dataclasses import replace

from . import deepseek_v3

FAMILY = replace(deepseek_v3.FAMILY, name="Kimi-K2", model_type="kimi_k2")
