"""The weight names of a multimodal model, of which Muster trains only the language model."""

from collections.abc import Collection

LANGUAGE_MODEL = "model.language_model."
COPIED_PREFIXES = ("model.visual.", "mtp.")
"""Qwen's vision encoder and multi-token prediction head."""


def is_multimodal(names: Collection[str]) -> bool:
    """Return whether weights have the names of a language model inside a multimodal model."""
    return any(name.startswith(LANGUAGE_MODEL) for name in names)
