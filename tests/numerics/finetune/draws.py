"""Seeded draws of a model, its data and the options of a fine-tuning job. The PyTorch process imports this too."""

import random
from dataclasses import dataclass

ARCHITECTURES = {
    "llama": "LlamaForCausalLM",
    "qwen2": "Qwen2ForCausalLM",
    "qwen3": "Qwen3ForCausalLM",
    "mistral": "MistralForCausalLM",
    "gemma3_text": "Gemma3ForCausalLM",
    "qwen3_moe": "Qwen3MoeForCausalLM",
    "qwen3_5_text": "Qwen3_5ForCausalLM",
    "qwen3_5_moe_text": "Qwen3_5MoeForCausalLM",
    "deepseek_v3": "DeepseekV3ForCausalLM",
    "glm4": "Glm4ForCausalLM",
    "glm4_moe": "Glm4MoeForCausalLM",
    "glm4_moe_lite": "Glm4MoeLiteForCausalLM",
    "telechat3": "TeleChat3ForCausalLM",
}
LATENT = ("deepseek_v3", "glm4_moe_lite")
BIASED_ROUTING = (*LATENT, "glm4_moe")
END_TOKEN = 2
STEPS = 2
"""The gradient of LoRA's factor A is zero in the first step."""
SIZE_POOLS = ([8], [16], [8, 16], [4, 8, 16, 32], [6, 12, 24])
"""A model's sizes come from one pool, so that unrelated dimensions often coincide."""
TEXT_VOCABULARY = 264
"""For preference pairs and pretraining, the vocabulary must hold the byte-level tokenizer."""
TEMPLATE_TOKENS = 21
MAX_PROMPT = 8
LORA_TARGETS = (["all-linear"], ["all-linear"], ["q_proj", "k_proj", "down_proj"], ["gate_proj", "up_proj"])
LATENT_TARGETS = (["all-linear"], None, ["q_proj", "v_proj"], ["kv_a_proj_with_mqa", "o_proj", "down_proj"])
"""None is the default, and `v_proj` beside `q_proj` means `kv_b_proj`."""
FUSED_TARGETS = (["all-linear"], ["gate_up_proj", "k_proj"])
COVERED = {"compiled", "lora", "full", "several ranks", "blockwise", "packing", "experts", "linear attention"}
COVERED |= {"latent attention", "multi-token prediction"}
"""What the draws of every CI run have between them."""
MAX_COST = 30
"""The limit of `estimate_cost` for the draws of one CI run."""


@dataclass(frozen=True)
class Files:
    """How transformers stores a model."""

    dtype: str
    is_sharded: bool
    has_old_spelling: bool
    """Whether config.json stays as drawn. Otherwise it has the fields of transformers 5."""
    has_vision: bool


@dataclass(frozen=True)
class Draw:
    """A job whose every step trains on all records, so that their order does not matter."""

    seed: int
    config: dict
    files: Files
    params: dict
    spec: dict
    records: list
    """For pretraining, the tokens."""

    @property
    def ranks(self) -> int:
        return 2 if self.spec["layout"] else 1


def select_family(seed: int) -> str:
    """TeleChat3 differs from Llama only in RoPE, so the two take turns."""
    families = [name for name in ARCHITECTURES if name != "telechat3"]
    turn, index = divmod(seed, len(families))
    return "telechat3" if families[index] == "llama" and turn % 2 else families[index]


def make_draw(seed: int) -> Draw:
    rng = random.Random(seed)
    family = select_family(seed)
    is_dpo = rng.random() < 0.25
    config = draw_config(rng, family)
    length = rng.choice([config["head_dim"], config["hidden_size"], 64, 64, 128, 136, 300, 520])
    if is_dpo:
        length = max(length, 64)
        config["vocab_size"] = max(config["vocab_size"], TEXT_VOCABULARY)
    if "sliding_window" in config:
        config["sliding_window"] = rng.choice([2, 3, 5, length // 2, length - 1, length, 128])
    params = draw_params(rng, config, length, is_dpo)
    if family in BIASED_ROUTING:
        params = draw_bias_and_prediction(rng, config, params)
    spec = draw_spec(rng, config, params)
    if "num_experts" in config:
        # The load-balancing loss depends on the records in a micro-batch, which the reference must know.
        has_one_record = spec["shard_batch"] == 1 and not params.get("pack")
        config["router_aux_loss_coef"] = 0.5 if spec["shards"] == 1 or has_one_record else 0.0
    batch = spec["shards"] * spec["shard_batch"]
    if params.get("objective") == "pretrain":
        config["pad_token_id"] = None  # pretraining has no padding, whose embedding transformers would not train
        config["vocab_size"] = max(config["vocab_size"], TEXT_VOCABULARY)
        records = draw_tokens(rng, config["vocab_size"], batch * length + 1)
    else:
        records = draw_pairs(rng, batch, length) if is_dpo else draw_documents(rng, config["vocab_size"], params, batch)
    dtype = rng.choice(["float32", "bfloat16", "bfloat16", "float16"])
    has_vision = family.startswith("qwen3_5") and rng.random() < 0.5
    files = Files(dtype, rng.random() < 0.3, rng.random() < 0.6, has_vision)
    return Draw(seed, config, files, params, spec, records)


def draw_config(rng: random.Random, family: str) -> dict:
    """Return a config.json in the spelling of transformers 4, which most published models have."""
    sizes = rng.choice(SIZE_POOLS)
    heads, groups = rng.choice([(1, 1), (2, 2), (2, 2), (4, 4), (2, 1), (4, 1), (4, 2), (6, 3), (3, 3)])
    hidden = rng.choice(sizes)
    if family in ("llama", "telechat3", "gemma3_text") and hidden % heads:  # transformers refuses this
        hidden *= heads
    config = {
        "model_type": family,
        "architectures": [ARCHITECTURES[family]],
        "vocab_size": rng.choice([hidden, 50, 101, 2048, 2049]),
        "hidden_size": hidden,
        "intermediate_size": rng.choice([hidden, *sizes, 17]),
        "num_hidden_layers": rng.choice([1, 2, 2, 3]),
        "num_attention_heads": heads,
        "num_key_value_heads": groups,
        "head_dim": rng.choice(sizes),
        "max_position_embeddings": 1024,
        "rms_norm_eps": rng.choice([1e-6, 1e-5, 1e-2]),
        "tie_word_embeddings": rng.random() < 0.5,
        "pad_token_id": rng.choice([None, 0, 3]),
        "bos_token_id": 1,
        "eos_token_id": 2,
        "rope_theta": rng.choice([100.0, 1e4, 1e6]),
        "rope_scaling": draw_rope(rng, family),
    }
    if family not in ("qwen2", "mistral"):
        config["attention_bias"] = rng.random() < 0.5
    if family in ("llama", "telechat3"):
        config["mlp_bias"] = rng.random() < 0.5
    if family.startswith("qwen3_5"):
        config |= draw_delta_net(rng, config, sizes)
    if family in LATENT:
        config |= draw_latent_attention(rng, config, sizes)
    elif family.startswith("glm4"):
        config["partial_rotary_factor"] = draw_rotary_share(rng, config)
    if family == "glm4_moe":
        config["use_qk_norm"] = rng.random() < 0.5
    if family in BIASED_ROUTING:
        config |= draw_grouped_experts(rng, config, sizes)
    elif "moe" in family:
        config |= draw_experts(rng, config, sizes)
    return config | draw_windows(rng, config)


def draw_rope(rng: random.Random, family: str) -> dict | None:
    context = {"original_max_position_embeddings": 64}
    llama3 = context | {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
    yarn = context | {"rope_type": "yarn", "factor": 16.0}
    tuned = yarn | {"beta_fast": 8.0, "beta_slow": 2.0, "mscale": 1.0, "mscale_all_dim": 0.5}
    if family == "telechat3":
        return rng.choice([yarn, yarn, tuned, yarn | {"attention_factor": 1.5}]) | {"rope_type": "telechat3-yarn"}
    return rng.choice([None, None, {"rope_type": "linear", "factor": 2.0}, llama3, yarn, tuned])


def draw_windows(rng: random.Random, config: dict) -> dict:
    """Return the fields of sliding-window attention. The window's size is drawn with the sequence length."""
    match config["model_type"]:
        case "qwen2" | "qwen3" | "qwen3_moe":
            first = rng.randrange(config["num_hidden_layers"])
            return {"sliding_window": None, "use_sliding_window": rng.random() < 0.6, "max_window_layers": first}
        case "mistral":
            return {"sliding_window": None}
        case "gemma3_text":
            scalar = rng.choice([config["head_dim"], 5])
            local = {"sliding_window_pattern": rng.choice([1, 2, 3]), "rope_local_base_freq": 50.0}
            return {"sliding_window": None, "query_pre_attn_scalar": scalar, **local}
        case _:
            return {}


def draw_experts(rng: random.Random, config: dict, sizes: list[int]) -> dict:
    count = rng.choice([1, 2, 4, 5, 8])
    fields = {"num_experts": count, "num_experts_per_tok": rng.choice([1, min(2, count), count])}
    fields["moe_intermediate_size"] = rng.choice(sizes)
    if config["model_type"] != "qwen3_moe":
        return fields | {"shared_expert_intermediate_size": rng.choice(sizes)}
    interval = rng.choice([1, min(2, config["num_hidden_layers"])])
    return fields | {"norm_topk_prob": rng.random() < 0.5, "decoder_sparse_step": interval}


def draw_delta_net(rng: random.Random, config: dict, sizes: list[int]) -> dict:
    """Return the fields of Qwen3.5, with at least one layer of each kind."""
    keys, values = rng.choice([(1, 1), (2, 2), (2, 2), (1, 2), (2, 4), (4, 4)])
    kinds = ["linear_attention", "full_attention"]
    kinds += rng.choices(kinds, k=max(0, config["num_hidden_layers"] - len(kinds)))
    rng.shuffle(kinds)
    return {
        "num_hidden_layers": len(kinds),
        "layer_types": kinds,
        "linear_num_key_heads": keys,
        "linear_num_value_heads": values,
        "linear_key_head_dim": rng.choice(sizes),
        "linear_value_head_dim": rng.choice(sizes),
        "linear_conv_kernel_dim": rng.choice([1, 2, 4, 4]),
        "partial_rotary_factor": draw_rotary_share(rng, config),
    }


def draw_rotary_share(rng: random.Random, config: dict) -> float:
    return rng.choice([each for each in (0.25, 0.5, 1.0) if config["head_dim"] * each % 2 == 0])


def draw_latent_attention(rng: random.Random, config: dict, sizes: list[int]) -> dict:
    """Return the fields of MLA. Its values may be smaller than the keys, as large, or larger."""
    rotary = config["head_dim"]
    plain = rng.choice([*sizes, 5])
    return {
        "num_key_value_heads": config["num_attention_heads"],
        "q_lora_rank": rng.choice([None, None, *sizes, 7]),
        "kv_lora_rank": rng.choice([*sizes, 9]),
        "qk_rope_head_dim": rotary,
        "qk_nope_head_dim": plain,
        "v_head_dim": rng.choice([plain, plain, rotary + plain, rotary + plain + 2]),
        "rope_interleave": rng.random() < 0.7,
    }


def draw_grouped_experts(rng: random.Random, config: dict, sizes: list[int]) -> dict:
    count, groups, top_groups = rng.choice([(2, 1, 1), (5, 1, 1), (4, 2, 1), (8, 4, 2), (9, 3, 2), (12, 3, 1)])
    layers = config["num_hidden_layers"]
    fields = {"n_routed_experts": count, "n_group": groups, "topk_group": top_groups}
    fields["num_experts_per_tok"] = rng.choice([1, 2, 2, top_groups * count // groups])
    fields |= {"moe_intermediate_size": rng.choice(sizes), "n_shared_experts": rng.choice([1, 2])}
    fields |= {"routed_scaling_factor": rng.choice([1.0, 2.5]), "norm_topk_prob": rng.random() < 0.7}
    fields["num_nextn_predict_layers"] = rng.choice([0, 1, 1, 2])
    if config["model_type"] != "glm4_moe_lite":
        return fields | {"first_k_dense_replace": rng.randrange(layers)}
    return fields | {"mlp_layer_types": ["sparse", *rng.choices(["dense", "sparse"], k=layers - 1)]}


def draw_bias_and_prediction(rng: random.Random, config: dict, params: dict) -> dict:
    """Return the params with an update of the routers' bias, or for pretraining with multi-token prediction."""
    if "lora" in params:
        return params
    if "objective" in params or rng.random() < 0.3:
        return params | {"bias_update_rate": rng.choice([0, 0.05])}
    shared = {name: value for name, value in params.items() if name not in ("pack", "validation")}
    options = {"objective": "pretrain", "validation_samples": 0, "end_token": END_TOKEN, "check_tokens": False}
    options |= {"bias_update_rate": 0.05, "mask_documents": rng.random() < 0.7, "adam_beta2": 0.999}
    return shared | options | ({"mtp_loss_weight": 0.3} if config["num_nextn_predict_layers"] else {})


def draw_tokens(rng: random.Random, vocab_size: int, count: int) -> list[int]:
    """Return a corpus with short documents, some of one token."""
    return [END_TOKEN if rng.random() < 0.1 else rng.randrange(vocab_size) for _ in range(count)]


def draw_params(rng: random.Random, config: dict, length: int, is_dpo: bool) -> dict:
    params = {"length": length, "validation": 0, "warmup": 0, "schedule": "constant", "learning_rate": 0.02}
    params |= {"clip_norm": rng.choice([0, 0.05]), "weight_decay": rng.choice([0, 0.3])}
    params["blockwise_above"] = rng.choice([768, length, length - 1])
    params["parts"] = min(rng.choice([1, 1, 2, 3]), count_experts(config) or config["num_key_value_heads"])
    params |= {"objective": "dpo", "dpo_beta": 0.02} if is_dpo else {"pack": rng.choice([True, True, False, None])}
    can_freeze = config["num_hidden_layers"] > 1 and "layer_types" not in config
    if can_freeze and rng.random() < 0.2:
        params["frozen_layers"] = 1
    if rng.random() < 0.5:
        params |= {"lora": rng.choice([1, config["head_dim"], config["hidden_size"]]), "lora_alpha": 6.0}
        targets = {"glm4": FUSED_TARGETS, **dict.fromkeys(LATENT, LATENT_TARGETS)}
        params["lora_targets"] = rng.choice(targets.get(config["model_type"], LORA_TARGETS))
        params["lora_head"] = rng.random() < 0.3
    return params


def count_experts(config: dict) -> int:
    return config.get("num_experts") or config.get("n_routed_experts", 0)


def draw_spec(rng: random.Random, config: dict, params: dict) -> dict:
    layouts = [{}] * 6 + [{"weights": 2}, {"optimizer": 2}]
    if params["parts"] > 1:
        layouts += [{"tensor": 2}] * 4
    if config["num_hidden_layers"] > 1:
        layouts += [{"stages": 2}, {"stages": 2, "schedule": "gpipe"}]
    layout = rng.choice(layouts)
    micro_batch_count = 2 if layout.keys() - {"tensor"} else rng.choice([1, 2])
    spec = {"layout": layout, "shards": micro_batch_count, "shard_batch": rng.choice([1, 2])}
    return spec | {"execution": rng.choice(["blocks", "eager"]), "recompute": rng.choice(["none", "none", "all"])}


def draw_documents(rng: random.Random, vocab_size: int, params: dict, batch: int) -> list[dict]:
    """Return tokenized records that give at most `batch` samples, however they are packed."""
    length = params["length"]
    per_sample = min(4, length // 2) if params["pack"] else 1
    longest = max(2, length // (4 if params["pack"] else rng.choice([1, 8])))
    # The first document keeps the job from shortening the samples.
    if params["pack"] and batch == 1:
        first = length // 2
        count = per_sample // 2
    else:
        first = length + rng.randrange(2)
        count = per_sample * (batch - 1)
    sizes = [first, *(rng.randint(2, longest) for _ in range(count))]
    return [draw_document(rng, vocab_size, size) for size in sizes]


def draw_document(rng: random.Random, vocab_size: int, size: int) -> dict:
    """Return a record with a masked start, in which the padding tokens and the last token are frequent."""
    ids = [
        rng.choice([0, 3, vocab_size - 1]) if rng.random() < 0.25 else rng.randrange(vocab_size) for _ in range(size)
    ]
    masked = rng.randrange(size // 2 + 1)
    return {"input_ids": ids, "labels": [-100] * masked + ids[masked:]}


def draw_pairs(rng: random.Random, batch: int, length: int) -> list[dict]:
    """Return preference pairs that fit the length. Each character is one token."""

    def draw_text(most: int) -> str:
        return "".join(rng.choices("abcdefgh", k=rng.randint(1, most)))

    room = length - TEMPLATE_TOKENS - MAX_PROMPT
    return [
        {"prompt": draw_text(MAX_PROMPT), "chosen": draw_text(room), "rejected": "z" + draw_text(room - 1)}
        for _ in range(batch)
    ]


def list_features(draw: Draw) -> set[str]:
    params = draw.params
    is_blockwise = params["length"] > params["blockwise_above"]
    is_present = {
        "compiled": draw.spec["execution"] == "blocks" and not is_blockwise,
        "lora" if "lora" in params else "full": True,
        "several ranks": draw.ranks > 1,
        "blockwise": is_blockwise,
        "packing": params.get("pack"),
        "experts": "num_experts" in draw.config,
        "latent attention": "kv_lora_rank" in draw.config,
        "multi-token prediction": "mtp_loss_weight" in params,
        "linear attention": "layer_types" in draw.config,
    }
    return {name for name, value in is_present.items() if value}


def estimate_cost(draw: Draw) -> float:
    """Estimate a draw's CPU seconds, most of which the ranks take to trace and compile the network."""
    features = list_features(draw)
    seconds = 2 + 3 * draw.params["parts"] if "compiled" in features else 2
    seconds *= 2 if "linear attention" in features else 1
    seconds *= 1.5 if "objective" in draw.params else 1
    return seconds * draw.ranks


def select_covering_seeds(seed: int, count: int) -> list[int]:
    """Return seeds, derived from `seed`, whose draws have different families, cover COVERED and are cheap enough."""
    rng = random.Random(seed)
    candidates = [make_draw(each) for each in rng.sample(range(1_000_000), 200)]
    while True:
        draws = rng.sample(candidates, count)
        has_distinct_families = len({each.config["model_type"] for each in draws}) == count
        is_covering = set().union(*map(list_features, draws)) >= COVERED
        if has_distinct_families and is_covering and sum(map(estimate_cost, draws)) <= MAX_COST:
            return [each.seed for each in draws]
