"""Inheritance of LoRA targets by a request that continues a job, whose recipe may have had another default."""

from workers.common.jobfolder import stored_recipe
from workers.common.messages.reason import Json
from workers.recipes.finetune.models.config import QUERIES_AND_VALUES


def inherit_lora_targets(spec: Json, source: Json, code: bytes | None) -> Json:
    """Return the spec with the targets of the job whose spec is `source` and whose bundle is `code`, if it has none."""
    params = spec.get("params")
    uses_default = isinstance(params, dict) and params.get("lora") and params.get("lora_targets") is None
    if not uses_default:
        return spec
    targets = (source.get("params") or {}).get("lora_targets")
    if not targets and code and stored_recipe.adapts_latent_attention(code):
        targets = list(QUERIES_AND_VALUES)
    return spec | {"params": spec["params"] | {"lora_targets": targets}} if targets else spec
