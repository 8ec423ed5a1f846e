"""Seeded draws of jobs whose shapes lie on both sides of the kernels' chains and blocks."""

import json
import random
import re
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from itertools import count

import numpy as np

from service.settings import ROOT
from tests.numerics.finetune import draws, preferences
from workers.kernels.bindings import CHAIN
from workers.numerics.joining import MAX_JOINED, PASS_TOKENS, choose_passes, divide_subtree
from workers.recipes.finetune.objectives.sft import MIN_CLOSE_LENGTH, list_close_lengths
from workers.text.dataset import SHRINK_MULTIPLE

STEPS = 2
"""The gradient of LoRA's factor A is zero in the first step."""
MODELS = "workers/recipes/finetune/models"
SOURCES = {
    "cpu": ["workers/kernels/csrc/*", "workers/compute/operators/kernels/*.py", f"{MODELS}/backends/kernels.py"],
    "npu": ["workers/compute/operators/fused_attention.py", "workers/compute/operators/device_logits.py"],
}
SOURCES["cpu"] += [f"{MODELS}/delta_net.py", f"{MODELS}/decoding/*.py", "workers/rollouts/decoding.py"]
SOURCES["npu"] += [f"{MODELS}/backends/ascend*.py", "workers/rollouts/decoding.py"]
SIZES = range(8, 1025)
"""Other constants are flags, or limits that a small job cannot reach."""
MAX_MICRO_BATCH_TOKENS = 1300
MAX_STEP_TOKENS = 5000
MAX_PROMPT_TOKENS = 300
HEAD_NORMS = ["qwen3", "gemma3_text"]
DENSE = [*HEAD_NORMS * 4, "llama", "qwen2", "mistral", "glm4"]
JOINT_SHARE = 0.4
"""Of the draws, this share are jobs that may have joint passes, because those have the most choices."""
HEADS = (1, 1), (2, 1), (2, 2), (3, 3), (4, 2), (6, 2), (8, 8), (9, 3), (16, 2), (17, 1)
OBJECTIVES = "sft", "sft", "sft", "pretrain", "dpo", "grpo", "distill"
ON_POLICY = "grpo", "distill"
PREFIX = [5, 6, 7, 8, 9] * 40
"""Records begin with a part of this, as chats do with a system prompt."""
REWARDS = """
def score(completion_ids, **_):
    return [sum(ids) % 11 + row / 64 for row, ids in enumerate(completion_ids)]
"""
"""The rewards of a group differ even if its completions are equal, because a job without any advantage fails."""


@dataclass(frozen=True)
class Draw:
    """A job. Its `params` lack the files, which `write_job` adds."""

    seed: int
    device: str
    config: dict
    params: dict
    spec: dict
    lengths: list[int]
    """The tokens of each record."""
    ranks: int
    distributed: dict
    """The fields of the job on `ranks` ranks, none of which may change a result."""


@cache
def read_sizes(device: str) -> list[int]:
    """Return the integer constants in the sources of a device's kernels, so that a new block size is drawn too."""
    texts = (path.read_text() for pattern in SOURCES[device] for path in ROOT.glob(pattern))
    found = {int(each) for text in texts for each in re.findall(r"^(?:#define \w+|[A-Z_]+ =) (\d+)$", text, re.M)}
    return sorted(found.intersection(SIZES))


def draw_near(rng: random.Random, size: int) -> int:
    """Return the size, a neighbor, or a number within a quarter of it."""
    return size + rng.choice([-1, 0, 1, rng.randint(-size // 4, size // 4), rng.randint(0, size // 4)])


def make_draw(seed: int) -> Draw:
    rng = random.Random(seed)
    may_join = rng.random() < JOINT_SHARE
    device = "cpu" if may_join else rng.choice(["cpu", "cpu", "npu"])
    objective = rng.choice(["sft"] * 7 + ["pretrain"] if may_join else OBJECTIVES)
    config = draw_config(rng, device, rng.choice(DENSE if may_join else [*draws.ARCHITECTURES]))
    samples = rng.choice([1, 2, 2, 2, 3, 4])
    sequences = samples * (2 if objective == "dpo" else 1)
    longest = draw_length(rng, device, config, sequences, CHAIN if may_join else MAX_MICRO_BATCH_TOKENS)
    longest = min(longest, MAX_PROMPT_TOKENS) if objective in ON_POLICY else longest
    if "sliding_window" in config:
        config["sliding_window"] = rng.choice([3, longest // 2, draw_near(rng, rng.choice(read_sizes(device)))])
    most = max(2, MAX_STEP_TOKENS // (samples * longest) // (3 if device == "npu" else 1))
    micro_batches = min(most, rng.choice([2, 3, 4, 4, 5, 7, MAX_JOINED, MAX_JOINED + 1]))
    params = draw_params(rng, device, objective, config, longest)
    spec = {"shards": micro_batches, "shard_batch": samples, "steps": STEPS, "epochs": None, "shuffle": False}
    spec |= {"execution": "eager", "eval_on_start": False}
    if may_join:
        params |= {"kernels": 1, "parts": 1}
    else:
        spec |= draw_precision(rng, device, micro_batches)
    records = STEPS * micro_batches * samples
    if objective in ON_POLICY:  # a step has whole groups
        params["group_size"] = micro_batches
    elif rng.random() < 0.3:  # a partial micro-batch
        records -= 1
    lengths = draw_lengths(rng, longest, samples, records)
    return Draw(seed, device, config, params, spec, lengths, *draw_ranks(rng, device, config, params, spec))


def draw_lengths(rng: random.Random, longest: int, samples: int, records: int) -> list[int]:
    """Return the records' lengths. Micro-batches mostly differ by about the padding that a joint pass accepts."""
    spread = rng.choice([0, longest, *[min(longest // 3, PASS_TOKENS // samples)] * 6])
    ends = [longest - rng.randint(0, spread) for _ in range(0, records, samples)]
    return [max(4, ends[index // samples] - rng.randint(0, spread // 2)) for index in range(records)]


def draw_config(rng: random.Random, device: str, family: str) -> dict:
    """Return a config.json. One of its widths may have several chains, and its vocabulary several tiles."""
    config = draws.draw_config(rng, family)
    heads, groups = rng.choice(HEADS)
    config |= {"num_attention_heads": heads, "num_key_value_heads": heads if "kv_lora_rank" in config else groups}
    config |= {"vocab_size": draw_near(rng, rng.choice([64, 64, CHAIN, 4 * CHAIN])), "max_position_embeddings": 2048}
    if "original_max_position_embeddings" in (config["rope_scaling"] or {}):  # keeps its ratio to the context
        config["rope_scaling"] = config["rope_scaling"] | {"original_max_position_embeddings": 128}
    if wide := rng.choice([None, None, "hidden_size", "intermediate_size"]):
        config[wide] = draw_near(rng, rng.choice([each for each in read_sizes(device) if each <= CHAIN]))
    if config["model_type"] in ("llama", "telechat3", "gemma3_text"):
        config["hidden_size"] += -config["hidden_size"] % heads
    if device == "npu" and rng.random() < 0.7:  # the sizes that the fused kernels accept
        config |= {name: 16 for name in config if name.endswith("head_dim")}
        config |= {name: 32 for name in config if name.endswith("intermediate_size")}
    return config


def draw_length(rng: random.Random, device: str, config: dict, sequences: int, most: int) -> int:
    """Return a length at which the rows of a sequence, a micro-batch, a joint pass or a head norm end a block."""
    heads = config["num_attention_heads"], config["num_key_value_heads"]
    shortest = rng.choice([8, *[MIN_CLOSE_LENGTH + 1] * 4])  # shorter micro-batches are all padded to one length
    while True:
        size = CHAIN * rng.randint(1, 3) if rng.random() < 0.4 else rng.choice(read_sizes(device))
        rows_per_token = rng.choice([1, sequences, 2 * sequences, *(sequences * each for each in heads)])
        length = draw_near(rng, size // rows_per_token)
        if length >= shortest and sequences * length <= most:
            return length


def draw_params(rng: random.Random, device: str, objective: str, config: dict, longest: int) -> dict:
    params = {"objective": objective, "learning_rate": 0.01, "warmup": 0, "schedule": "constant"}
    params |= {"clip_norm": rng.choice([0, 0.05]), "weight_decay": 0.1}
    params["parts"] = min(rng.choice([1, 2]), draws.count_experts(config) or config["num_key_value_heads"])
    if device == "npu":
        params["stack_experts"] = rng.random() < 0.6
    elif rng.random() < 0.8:
        params["kernels"] = 1
    if objective == "pretrain":
        params |= {"length": longest, "validation_samples": 0, "end_token": draws.END_TOKEN, "check_tokens": False}
        return params | {"z_loss": rng.choice([0, 0.01]), "mask_documents": rng.random() < 0.7}
    params |= {"length": 1536, "validation": 0}
    if objective == "sft" and rng.random() < 0.15:
        params |= {"pack": True, "length": longest}
    elif objective == "sft" and device == "npu":
        params["padding_free"] = rng.random() < 0.7
    if objective in ON_POLICY:
        params |= {"max_completion_length": 4, "temperature": 0.7, "rollout_batch_size": None}
    if objective == "grpo":
        params["kl_beta"] = 0.1
    if rng.random() < 0.3:
        params |= {"lora": rng.choice([1, 3, 17]), "lora_targets": "all-linear", "lora_head": rng.random() < 0.3}
        params["lora_dropout"] = 0.2 if objective == "sft" and rng.random() < 0.2 else 0.0
    return params


def draw_precision(rng: random.Random, device: str, micro_batches: int) -> dict:
    """Return the fields that change the results equally on any ranks."""
    variants = [{"compress": {"gradients": "bf16"}}] + [{"accumulation_group_size": 2}] * (micro_batches >= 4)
    if device == "cpu":
        return rng.choice([{}] * 8 + [{"precision": {"loss_scale": 64}}, *variants])
    precision = {"compute": rng.choice(["bf16", "bf16", "bf16", "fp32"])}
    return {"resources": {"npu": 1}, "precision": precision} | rng.choice([{}] * 4 + variants)


def draw_ranks(rng: random.Random, device: str, config: dict, params: dict, spec: dict) -> tuple[int, dict]:
    layouts = [{}, {}, {"optimizer": 2}, {"weights": 2}]
    layouts += [{"tensor": 2}] * 4 * (params["parts"] > 1) + [{"stages": 2}] * 2 * (config["num_hidden_layers"] > 1)
    layout = rng.choice(layouts)
    fields = {"layout": layout, "recompute": rng.choice(["none", "none", "all"])}
    if device == "npu":
        fields["transport"] = rng.choice(["host", "hccl"])
    elif "kernels" in params:
        fields["threads"] = rng.choice([1, 2])
    groups = spec["shards"] // spec.get("accumulation_group_size", 1)
    return 2 if layout else min(3, groups), fields


def predict_lengths(draw: Draw) -> list[int]:
    """Return the padded length of each micro-batch in the first step of an unpacked fine-tune on the kernels."""
    longest = max(draw.lengths)
    padded = list_close_lengths(longest + -longest % SHRINK_MULTIPLE)
    samples = draw.spec["shard_batch"]
    batches = np.reshape(draw.lengths[: draw.spec["shards"] * samples], (-1, samples))
    return [next(each for each in padded if each >= max(batch)) for batch in batches]


def moves_chains(draw: Draw) -> bool:
    """Return whether the first step has a joint pass whose padding moves the end of a trained head norm's chain."""
    params = draw.params
    trains_head_norms = draw.config["model_type"] in HEAD_NORMS and "lora" not in params
    is_unpacked = params["objective"] == "sft" and "pack" not in params
    may_join = "kernels" in params and params["parts"] == 1
    may_join &= draw.spec.keys().isdisjoint(("compress", "precision", "accumulation_group_size"))
    samples = draw.spec["shard_batch"]
    if not (trains_head_norms and is_unpacked and may_join and samples > 1):
        return False
    lengths = predict_lengths(draw)
    for first, last in divide_subtree((0, len(lengths)), MAX_JOINED):
        for begin, end in choose_passes(first, [(samples, each) for each in lengths[first:last]], 1024):
            shortest = min(lengths[begin:end])
            # The margin leaves labeled tokens after the chain's end, in the last sample.
            chain_tokens = CHAIN / draw.config["num_attention_heads"]
            if shortest < max(lengths[begin:end]) and chain_tokens < samples * shortest - PASS_TOKENS:
                return True
    return False


def find_seed(start: int, accepts: Callable[[Draw], bool]) -> int:
    """Return the first seed from `start` on whose draw is accepted."""
    return next(seed for seed in count(start) if accepts(make_draw(seed)))


def write_job(draw: Draw, folder, write_weights: Callable) -> dict:
    """Write the files of a draw, and return its spec. `write_weights` creates the folders `model` and `teacher`."""
    rng = random.Random(draw.seed)
    objective = draw.params["objective"]
    vocab_size = draw.config["vocab_size"]
    if objective == "pretrain":
        tokens = draws.draw_tokens(rng, vocab_size, len(draw.lengths) * draw.params["length"] + 1)
        np.save(folder / "tokens.npy", np.array(tokens, np.uint16))
        files = {"config": draw.config, "sources": {"drawn": str(folder / "tokens.npy")}}
        return draw.spec | {"params": files | draw.params}
    write_weights()
    (folder / "rewards.py").write_text(REWARDS)
    for path in preferences.write_model("llama", folder).glob("tokenizer*"):
        for name in "model", "teacher":
            shutil.copy(path, folder / name)
    records = (draw_record(rng, objective, vocab_size, length) for length in draw.lengths)
    (folder / "data.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
    judges = {"grpo": {"reward": f"{folder}/rewards.py:score"}, "distill": {"teacher": str(folder / "teacher")}}
    files = judges.get(objective, {})
    files |= {"model": str(folder / "model"), "data": str(folder / "data.jsonl")}
    return draw.spec | {"params": files | draw.params}


def draw_record(rng: random.Random, objective: str, vocab_size: int, length: int) -> dict:
    """Return a record of about `length` tokens. In a text, each character is a token."""
    shared = min(len(PREFIX), rng.choice([0, length // 4, length // 2]))
    if objective == "sft":
        ids = PREFIX[:shared] + [rng.randrange(vocab_size) for _ in range(length - shared)]
        begin = rng.randint(0, length // 2)
        end = length - rng.choice([0, 0, 1])
        return {"input_ids": ids, "labels": [-100] * begin + ids[begin:end] + [-100] * (length - end)}

    def draw_message(role: str, size: int, start: str = "") -> list[dict]:
        return [{"role": role, "content": start + "".join(rng.choices(preferences.ALPHABET[:26], k=max(1, size)))}]

    room = length - shared - len("u:_a:_")
    if objective in ON_POLICY:
        return {"prompt": draw_message("user", room, "a" * shared)}
    answers = {"chosen": draw_message("assistant", room - 1), "rejected": draw_message("assistant", room // 2, "?")}
    return {"prompt": draw_message("user", 1, "a" * shared)} | answers
