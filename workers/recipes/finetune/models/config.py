"""Normalization of a config.json of transformers 4 or 5, with the job's overrides."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from ..options import drop_nulls, read_number, require, require_choice

ROPE_FIELDS = {
    "default": (),
    "linear": ("factor",),
    "llama3": ("factor", "low_freq_factor", "high_freq_factor", "original_max_position_embeddings"),
}
REAL_FIELDS = ("rms_norm_eps", "initializer_range")
ROPE_KEYS = ("rope_theta", "rope_parameters", "rope_scaling")


@dataclass(frozen=True)
class Config:
    """A validated config.json in one spelling."""

    vocab_size: int
    hidden_size: int
    intermediate_size: int
    num_hidden_layers: int
    num_attention_heads: int
    num_key_value_heads: int
    head_dim: int
    rms_norm_eps: float
    initializer_range: float
    tie_word_embeddings: bool
    pad_token_id: int | None
    rope: Mapping[str, Any]
    biased: tuple[str, ...]
    """The projections that have a bias."""
    qk_norm: bool
    values: Mapping[str, Any]
    """All fields, including those that only one family has."""


def expand_overrides(given: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return the top-level fields that `params.config` replaces in config.json, both in training and in the export.

    Numbers are converted, because YAML 1.1 reads 1e6 as a string.
    """
    numbers = {name: read_number(f"params.config.{name}", overrides[name]) for name in REAL_FIELDS if name in overrides}
    return {**overrides, **numbers, **(merge_rope(given, overrides) if overrides.keys() & ROPE_KEYS else {})}


def merge_rope(given: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return all RoPE fields, since transformers 4 and 5 read different ones. A new type keeps only theta."""
    base, changes = collect_rope("config.json: ", given), collect_rope("params.config.", overrides)
    removes_scaling = any(overrides.get(key, True) is None for key in ROPE_KEYS[1:])
    if removes_scaling or changes.get("rope_type") not in (None, base.get("rope_type")):
        base = {name: base[name] for name in ("rope_theta", "partial_rotary_factor") if name in base}
    rope = {"rope_type": "default", "rope_theta": 10000} | base | changes
    check_rope_overrides(overrides, changes, str(rope["rope_type"]))
    for name in rope.keys() & {"rope_theta", *ROPE_FIELDS["llama3"]}:
        number = read_number(f"params.config: {name}", rope[name])
        rope[name] = int(number) if name == "original_max_position_embeddings" else number
    scaling = None if rope["rope_type"] == "default" else drop_nulls(rope | {"rope_theta": None})
    return {"rope_theta": rope["rope_theta"], "rope_parameters": rope, "rope_scaling": scaling}


def check_rope_overrides(overrides: Mapping[str, Any], changes: Mapping[str, Any], kind: str) -> None:
    """Raise ValueError for an override that would have no effect."""
    theta, parameters, scaling = map(overrides.get, ROPE_KEYS)
    require(theta in (None, changes.get("rope_theta")), "params.config.rope_theta", theta, "the nested rope_theta")
    require(not (parameters and scaling), "params.config.rope_scaling", scaling, "no value beside rope_parameters")
    for name in changes if kind in ROPE_FIELDS else ():  # read_rope refuses other types
        require_choice(f"params.config: a field of {kind} RoPE", name, ["rope_type", "rope_theta", *ROPE_FIELDS[kind]])


def collect_rope(prefix: str, config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the RoPE fields in one mapping. Nested values take precedence, as in transformers."""
    key = select_rope_key(config)
    nested = config.get(key) or {}
    is_flat = isinstance(nested, Mapping) and not any(isinstance(value, Mapping) for value in nested.values())
    require(is_flat, prefix + key, nested, "one set of parameters for all layers")
    nested = drop_nulls(nested)
    return drop_nulls({"rope_theta": config.get("rope_theta"), "rope_type": nested.pop("type", None)} | nested)


def select_rope_key(config: Mapping[str, Any]) -> str:
    """Return the field with the nested RoPE parameters."""
    return "rope_scaling" if config.get("rope_scaling") else "rope_parameters"


def read_rope(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the RoPE type and its parameters."""
    nested, where = collect_rope("config.json: ", config), f"config.json: {select_rope_key(config)}"
    kind = nested.get("rope_type", "default")
    require_choice(f"{where}.rope_type", kind, list(ROPE_FIELDS))
    require_choice(f"{where}.partial_rotary_factor", nested.get("partial_rotary_factor", 1), [1])
    context = config.get("original_max_position_embeddings", config.get("max_position_embeddings"))
    defaults = {"rope_theta": 10000, "original_max_position_embeddings": context}
    values, names = {**defaults, **nested}, ("rope_theta", *ROPE_FIELDS[kind])
    return {"rope_type": kind, **{name: read_number(f"{where}.{name}", values.get(name)) for name in names}}
