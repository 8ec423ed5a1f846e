"""Model folders with the shapes of published models. The weights are a sparse file of zeros."""

import json
from dataclasses import dataclass, replace
from math import prod
from pathlib import Path

from benchmarks.report import Json
from workers.common.storage.checkpoints.index import TensorSpec, build_header

Shapes = dict[str, tuple[int, ...]]
COMMON = {"dtype": "bfloat16", "tie_word_embeddings": False, "max_position_embeddings": 32768}
ATTENTION_INTERVAL = 4
"""Qwen3.5 has three Gated DeltaNet layers before each attention layer."""


@dataclass(frozen=True)
class Model:
    """A model's name and configuration."""

    name: str
    config: Json
    depths: tuple[int, int]
    """The numbers of layers from which counts are extrapolated."""

    @property
    def layers(self) -> int:
        """The number of layers."""
        return int(self.config["num_hidden_layers"])

    @property
    def weight_bytes(self) -> int:
        """The size of the weights in bf16."""
        return 2 * sum(map(prod, self.list_shapes().values()))

    @property
    def active_parameters(self) -> float:
        """The weights by which each token is multiplied."""
        experts = self.config.get("num_experts") or self.config.get("n_routed_experts", 1)
        share = self.config.get("num_experts_per_tok", 1) / experts
        shapes = self.list_shapes()
        del shapes["model.embed_tokens.weight"]
        return sum(prod(shape) * (share if ".experts." in name else 1) for name, shape in shapes.items())

    def change(self, **fields: int) -> "Model":
        """Return the model with other fields in its configuration."""
        return replace(self, config=self.config | fields)

    def list_shapes(self) -> Shapes:
        """Return the shape of each tensor by name."""
        shapes = _list_dense(self.config)
        shapes["lm_head.weight"] = shapes["model.embed_tokens.weight"]
        for index in range(self.layers):
            prefix = f"model.layers.{index}."
            if "kv_lora_rank" in self.config:
                latent = _list_latent_attention(self.config)
                shapes = _replace_module(shapes, f"{prefix}self_attn.", f"{prefix}self_attn.", latent)
            if index >= self.config.get("first_k_dense_replace", 0) and "moe_intermediate_size" in self.config:
                shapes = _replace_module(shapes, f"{prefix}mlp.", f"{prefix}mlp.", _list_experts(self.config))
            elif "linear_num_key_heads" in self.config and (index + 1) % ATTENTION_INTERVAL:
                delta_net = _list_delta_net(self.config)
                shapes = _replace_module(shapes, f"{prefix}self_attn.", f"{prefix}linear_attn.", delta_net)
            elif "linear_num_key_heads" in self.config:  # the queries' projection also computes a gate
                queries, hidden = shapes[f"{prefix}self_attn.q_proj.weight"]
                shapes[f"{prefix}self_attn.q_proj.weight"] = 2 * queries, hidden
        return shapes

    def write(self, folder: Path) -> Path:
        """Write config.json and model.safetensors, and return the folder."""
        folder.mkdir()
        (folder / "config.json").write_text(json.dumps(COMMON | self.config), encoding="utf-8")
        header, _ = build_header({name: TensorSpec("bfloat16", shape) for name, shape in self.list_shapes().items()})
        with (folder / "model.safetensors").open("wb") as file:
            file.write(header)
            file.truncate(len(header) + self.weight_bytes)
        return folder


def _list_dense(config: Json) -> Shapes:
    """Return the tensors of a model with tied embeddings."""
    hidden = config["hidden_size"]
    inner = config["intermediate_size"]
    head = config["head_dim"]
    queries = head * config["num_attention_heads"]
    keys = head * config["num_key_value_heads"]
    layer: Shapes = {"input_layernorm": (hidden,), "post_attention_layernorm": (hidden,)}
    layer |= {"self_attn.q_proj": (queries, hidden), "self_attn.k_proj": (keys, hidden), "self_attn.q_norm": (head,)}
    layer |= {"self_attn.o_proj": (hidden, queries), "self_attn.v_proj": (keys, hidden), "self_attn.k_norm": (head,)}
    layer |= {"mlp.gate_proj": (inner, hidden), "mlp.up_proj": (inner, hidden), "mlp.down_proj": (hidden, inner)}
    shapes = {f"layers.{n}.{name}": shape for n in range(config["num_hidden_layers"]) for name, shape in layer.items()}
    shapes |= {"embed_tokens": (config["vocab_size"], hidden), "norm": (hidden,)}
    return {f"model.{name}.weight": shape for name, shape in shapes.items()}


def _replace_module(shapes: Shapes, old: str, new: str, tensors: Shapes) -> Shapes:
    kept = {name: shape for name, shape in shapes.items() if not name.startswith(old)}
    return kept | {new + name: shape for name, shape in tensors.items()}


def _list_experts(config: Json) -> Shapes:
    hidden = config["hidden_size"]
    count = config.get("num_experts") or config["n_routed_experts"]
    widths = {f"experts.{index}": config["moe_intermediate_size"] for index in range(count)}
    shapes: Shapes = {"gate.weight": (count, hidden)}
    if "n_shared_experts" in config:
        widths["shared_experts"] = config["n_shared_experts"] * config["moe_intermediate_size"]
        shapes["gate.e_score_correction_bias"] = (count,)
    for module, width in widths.items():
        expert = {"gate_proj": (width, hidden), "up_proj": (width, hidden), "down_proj": (hidden, width)}
        shapes |= {f"{module}.{name}.weight": shape for name, shape in expert.items()}
    return shapes


def _list_latent_attention(config: Json) -> Shapes:
    hidden = config["hidden_size"]
    heads = config["num_attention_heads"]
    rank = config["kv_lora_rank"]
    plain, rotary, value = (config[f"{name}_head_dim"] for name in ("qk_nope", "qk_rope", "v"))
    shapes: Shapes = {"kv_a_proj_with_mqa": (rank + rotary, hidden), "kv_a_layernorm": (rank,)}
    shapes |= {"kv_b_proj": (heads * (plain + value), rank), "o_proj": (hidden, heads * value)}
    if query_rank := config["q_lora_rank"]:
        shapes |= {"q_a_proj": (query_rank, hidden), "q_a_layernorm": (query_rank,)}
    shapes["q_b_proj" if query_rank else "q_proj"] = heads * (plain + rotary), query_rank or hidden
    return {f"{name}.weight": shape for name, shape in shapes.items()}


def _list_delta_net(config: Json) -> Shapes:
    hidden = config["hidden_size"]
    heads = config["linear_num_value_heads"]
    values = heads * config["linear_value_head_dim"]
    features = values + 2 * config["linear_num_key_heads"] * config["linear_key_head_dim"]
    shapes: Shapes = {"in_proj_qkv": (features, hidden), "in_proj_z": (values, hidden), "out_proj": (hidden, values)}
    shapes |= {"in_proj_a": (heads, hidden), "in_proj_b": (heads, hidden), "norm": (config["linear_value_head_dim"],)}
    shapes |= {"conv1d": (features, 1, config["linear_conv_kernel_dim"])}
    return {f"{name}.weight": shape for name, shape in shapes.items()} | {"A_log": (heads,), "dt_bias": (heads,)}


QWEN3 = Model(
    "Qwen3-8B",
    {"model_type": "qwen3", "vocab_size": 151936, "hidden_size": 4096, "intermediate_size": 12288}
    | {"num_hidden_layers": 36, "num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 128},
    (2, 3),
)
QWEN3_32B = Model(
    "Qwen3-32B",
    QWEN3.config
    | {"hidden_size": 5120, "intermediate_size": 25600, "num_hidden_layers": 64, "num_attention_heads": 64},
    (2, 3),
)
QWEN3_MOE = Model(
    "Qwen3-30B-A3B",
    {"model_type": "qwen3_moe", "vocab_size": 151936, "hidden_size": 2048, "intermediate_size": 6144}
    | {"num_hidden_layers": 48, "num_attention_heads": 32, "num_key_value_heads": 4, "head_dim": 128}
    | {"num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768, "norm_topk_prob": True},
    (2, 3),
)
QWEN3_5 = Model(
    "Qwen3.5-9B",
    {"model_type": "qwen3_5_text", "vocab_size": 248320, "hidden_size": 4096, "intermediate_size": 12288}
    | {"num_hidden_layers": 32, "num_attention_heads": 16, "num_key_value_heads": 4, "head_dim": 256}
    | {"linear_num_key_heads": 16, "linear_num_value_heads": 32, "linear_conv_kernel_dim": 4}
    | {"linear_key_head_dim": 128, "linear_value_head_dim": 128},
    (ATTENTION_INTERVAL, 2 * ATTENTION_INTERVAL),
)
MOONLIGHT = Model(
    "Moonlight-16B-A3B",
    {"model_type": "deepseek_v3", "vocab_size": 163840, "hidden_size": 2048, "intermediate_size": 11264}
    | {"num_hidden_layers": 27, "num_attention_heads": 16, "num_key_value_heads": 16, "head_dim": 64}
    | {"q_lora_rank": None, "kv_lora_rank": 512, "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128}
    | {"n_routed_experts": 64, "num_experts_per_tok": 6, "moe_intermediate_size": 1408, "n_shared_experts": 2}
    | {"first_k_dense_replace": 1, "n_group": 1, "topk_group": 1, "routed_scaling_factor": 2.446},
    (2, 3),
)
DEEPSEEK_V3 = Model(
    "DeepSeek-V3",
    MOONLIGHT.config
    | {"vocab_size": 129280, "hidden_size": 7168, "intermediate_size": 18432, "num_hidden_layers": 61}
    | {"num_attention_heads": 128, "num_key_value_heads": 128, "q_lora_rank": 1536, "first_k_dense_replace": 3}
    | {"n_routed_experts": 256, "num_experts_per_tok": 8, "moe_intermediate_size": 2048, "n_shared_experts": 1}
    | {"n_group": 8, "topk_group": 4, "routed_scaling_factor": 2.5},
    (4, 5),
)
MOONLIGHT_IN_GROUPS = replace(
    MOONLIGHT.change(q_lora_rank=1536, n_group=8, topk_group=4),
    name=f"{MOONLIGHT.name} with DeepSeek-V3's routing and query rank",
)
