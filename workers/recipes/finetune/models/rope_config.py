"""Normalization of the RoPE fields of transformers 4 and 5, with the job's overrides."""

import math
from collections.abc import Mapping
from typing import Any

from ..options import drop_nulls, read_number, require, require_choice
from .config import FULL, SLIDING

CONTEXT = "original_max_position_embeddings"
ROPE_FIELDS = {
    "default": (),
    "linear": ("factor",),
    "llama3": ("factor", "low_freq_factor", "high_freq_factor", CONTEXT),
    "yarn": ("factor", CONTEXT, "beta_fast", "beta_slow", "attention_factor", "mscale", "mscale_all_dim"),
}
ROPE_KEYS = ("rope_theta", "rope_parameters", "rope_scaling")
SLIDING_THETA = "rope_local_base_freq"
PARTIAL = "partial_rotary_factor"
UNSCALED_FIELDS = ("rope_theta", PARTIAL, "mrope_section", "mrope_interleaved")
"""The fields that apply to every type. Those of multimodal RoPE do not affect text."""


def merge_rope(given: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return all RoPE fields, since transformers 4 and 5 read different ones. A new type resets the scaling."""
    base = collect_rope("config.json: ", given)
    changes = collect_rope("params.config.", overrides)
    removes_scaling = any(overrides.get(key, True) is None for key in ROPE_KEYS[1:])
    if removes_scaling or changes.get("rope_type") not in (None, base.get("rope_type")):
        base = {name: base[name] for name in UNSCALED_FIELDS if name in base}
    rope = {"rope_type": "default", "rope_theta": 10000} | base | changes
    changes = {name: value for name, value in changes.items() if name not in base.keys() & UNSCALED_FIELDS[1:]}
    check_rope_overrides(overrides, changes, str(rope["rope_type"]))
    for name in rope.keys() & {"rope_theta"}.union(*ROPE_FIELDS.values()):
        number = read_number(f"params.config: {name}", rope[name])
        rope[name] = int(number) if name == CONTEXT else number
    scaling = None if rope["rope_type"] == "default" else drop_nulls(rope | {"rope_theta": None})
    return {"rope_theta": rope["rope_theta"], "rope_parameters": rope, "rope_scaling": scaling}


def merge_split_rope(given: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Like `merge_rope`, for a model whose sliding-window layers have their own RoPE parameters."""
    full, sliding = map(merge_rope, split_rope("config.json: ", given), split_rope("params.config.", overrides))
    nested = {FULL: full["rope_parameters"], SLIDING: sliding["rope_parameters"]}
    return full | {SLIDING_THETA: sliding["rope_theta"], "rope_parameters": nested}


def split_rope(prefix: str, config: Mapping[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the RoPE fields of the full-attention and the sliding-window layers, each as if it had all layers."""
    nested = config.get("rope_parameters") or {}
    scaling = config.get("rope_scaling") or {}
    is_split = isinstance(nested, Mapping) and nested.keys() <= {FULL, SLIDING}
    is_split = is_split and all(isinstance(each or {}, Mapping) for each in nested.values())
    require(is_split, f"{prefix}rope_parameters", nested, f"parameters under {FULL!r} and {SLIDING!r}")
    require(isinstance(scaling, Mapping), f"{prefix}rope_scaling", scaling, "a mapping")
    context = {name: config[name] for name in ("max_position_embeddings", PARTIAL) if name in config}
    full, sliding = (
        context | {"rope_theta": config.get(theta), "rope_parameters": (nested.get(kind) or {}) | update}
        for kind, theta, update in ((FULL, "rope_theta", scaling), (SLIDING, SLIDING_THETA, {}))
    )
    removes_scaling = any(config.get(key, True) is None for key in ROPE_KEYS[1:])
    return full | ({"rope_scaling": None} if removes_scaling else {}), sliding


def check_split_scaling(config: Mapping[str, Any]) -> None:
    """Raise ValueError for the old key `type`, which transformers 5 ignores if it supplies split RoPE's defaults."""
    scaling = config.get("rope_scaling") or {}
    is_ignored = "rope_type" not in scaling and "rope_parameters" not in config and scaling.get("type") != "default"
    expected = "the key rope_type instead of type, which transformers 5 ignores for this model"
    require(not (is_ignored and scaling.get("type")), "config.json: rope_scaling", scaling, expected)


def check_rope_overrides(overrides: Mapping[str, Any], changes: Mapping[str, Any], kind: str) -> None:
    """Raise ValueError for an override that would have no effect."""
    theta, parameters, scaling = map(overrides.get, ROPE_KEYS)
    require(theta in (None, changes.get("rope_theta")), "params.config.rope_theta", theta, "the nested rope_theta")
    require(not (parameters and scaling), "params.config.rope_scaling", scaling, "no value beside rope_parameters")
    if kind not in ROPE_FIELDS:  # read_rope refuses the type
        return
    for name in changes:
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
    nested = collect_rope("config.json: ", config)
    where = f"config.json: {select_rope_key(config)}"
    kind = nested.get("rope_type", "default")
    require_choice(f"{where}.rope_type", kind, list(ROPE_FIELDS))
    values = {"rope_theta": 10000, CONTEXT: config.get(CONTEXT, config.get("max_position_embeddings")), **nested}
    if CONTEXT in ROPE_FIELDS[kind]:  # transformers 5 prefers the top-level field, and transformers 4 the nested one
        outer = config.get(CONTEXT, values[CONTEXT])
        expected = f"{values[CONTEXT]!r}, as in {select_rope_key(config)}"
        require(outer == values[CONTEXT], f"config.json: {CONTEXT}", outer, expected)
    if kind == "yarn":
        require_choice(f"{where}.truncate", config[select_rope_key(config)].get("truncate", True), [True])
        return read_yarn(where, values)
    names = ("rope_theta", *ROPE_FIELDS[kind])
    return {"rope_type": kind, **{name: read_number(f"{where}.{name}", values.get(name)) for name in names}}


def read_rotary_dim(config: Mapping[str, Any], head_dim: int, may_be_partial: bool) -> int:
    """Return the number of a head's dimensions that RoPE rotates."""
    nested = collect_rope("config.json: ", config)
    name = f"config.json: {select_rope_key(config)}.{PARTIAL}" if PARTIAL in nested else f"config.json: {PARTIAL}"
    factor = nested.get(PARTIAL, config.get(PARTIAL, 1))
    size = int(head_dim * read_number(name, factor))
    require(may_be_partial or factor == 1, name, factor, "1")
    require(size in range(2, head_dim + 1, 2), name, factor, f"an even number of the {head_dim} dimensions of a head")
    return size


def read_yarn(where: str, values: Mapping[str, Any], slope: float = 0.1) -> dict[str, Any]:
    """Return the parameters of YaRN (arXiv:2309.00071), with the paper's defaults."""

    def read(name: str, default: float | None = None) -> float:
        return read_number(f"{where}.{name}", values.get(name) or default)

    rope = {name: read(name) for name in ("rope_theta", "factor", CONTEXT)}
    rope |= {"beta_fast": read("beta_fast", 32), "beta_slow": read("beta_slow", 1)}
    growth = slope * math.log(max(rope["factor"], 1))
    mscales = (read("mscale", 0), read("mscale_all_dim", 0))
    scale = (1 + growth * mscales[0]) / (1 + growth * mscales[1]) if all(mscales) else 1 + growth
    return {"rope_type": "yarn", **rope, "attention_factor": read("attention_factor", scale)}
