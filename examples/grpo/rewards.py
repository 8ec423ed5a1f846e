"""Rewards that teach a chat model to answer with a number instead of a sentence. They also run in TRL."""

from typing import Any


def digits(completions: list[list[dict[str, str]]], **columns: Any) -> list[float]:
    """Return the share of digits among each completion's characters."""
    texts = [completion[0]["content"] for completion in completions]
    return [sum(map(str.isdigit, text)) / max(1, len(text)) for text in texts]
