"""The tiny GRPO jobs that the tests share."""

import json

from tests.numerics.finetune.preferences import CONVERSATIONS, FOLDER, write_model

REWARDS = """
def vowels(completions, **_):
    return [sum(map(each[0]["content"].count, "aeiou")) / 4 for each in completions]

def brevity(completion_ids, **_):
    return [None if len(ids) == 3 else -len(ids) / 10 for ids in completion_ids]
"""
PROMPTS = [[{"role": "user", "content": text}] for conversation in CONVERSATIONS for text in conversation[:2]]
FAMILIES = sorted(path.parent.name for path in FOLDER.glob("*/config.json"))


def describe_job(folder, model, params, prompts=PROMPTS, **spec):
    """Write a job's files, and return its spec. Groups of 3 and rollout batches of 6 straddle micro-batches of 4."""
    base = write_model(model, folder)
    (folder / "rewards.py").write_text(REWARDS)
    (folder / "prompts.jsonl").write_text("".join(f"{json.dumps({'prompt': each})}\n" for each in prompts))
    common = {"objective": "grpo", "model": str(base), "data": str(folder / "prompts.jsonl"), "validation": 0}
    common |= {"reward": [f"{folder}/rewards.py:{name}" for name in ("vowels", "brevity")], "learning_rate": 0.003}
    common |= {"group_size": 3, "rollout_batch_size": 6, "max_completion_length": 10}
    return {"params": common | params, "shards": 3, "shard_batch": 4, "execution": "eager", "epochs": None} | spec
