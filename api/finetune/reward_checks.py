"""Checks of a job's reward functions that run none of their code."""

import ast
import json
from collections.abc import Mapping, Sequence
from pathlib import Path

from api.finetune.report import RewardTest, SampleCompletion
from api.reward_files import REWARD_FOLDER
from workers.common.messages.reason import Reason
from workers.common.rewards import RewardSource
from workers.recipes.finetune.settings import split_reward
from workers.rollouts.rewards.answers import ANSWER_COLUMNS
from workers.rollouts.rewards.process import locate_function
from workers.text.prompt_samples import PromptSample
from workers.text.tokenizer import Tokenizer

WRONG_COMPLETIONS = ("I do not know.", "")
"""A model may stop at once, and functions that divide by the length then fail."""
MAX_TEST_BYTES = 1 << 20


def check_reward(reward: str, files: Mapping[str, Path], *, has_own_python: bool) -> None:
    """Raise an error unless an item of `reward` names a built-in function, or one that its file may define."""
    file, function = split_reward(reward)
    if not file:
        locate_function(RewardSource(function))
    if not file or file.startswith("/"):  # only the nodes have such a path
        return
    if file not in files or not file.startswith(REWARD_FOLDER):
        raise ValueError(Reason.of("reward_not_uploaded", file=file, folder=REWARD_FOLDER))
    try:
        module = ast.parse(files[file].read_bytes(), file)
    except (SyntaxError, ValueError) as error:
        if has_own_python:  # it may be a later release
            return
        raise ValueError(Reason.of("reward_file_invalid", file=file, why=error)) from error
    if not {function, "*", "__getattr__"} & {_get_bound_name(node) for node in ast.walk(module)}:
        names = [node.name for node in module.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
        raise ValueError(Reason.of("reward_missing_function", name=reward, names=str(names)))


def _get_bound_name(node: ast.AST) -> str | None:
    if isinstance(node, ast.Name):
        return node.id if isinstance(node.ctx, ast.Store) else None
    return getattr(node, "asname", None) or getattr(node, "name", None)


def create_reward_test(prompts: Sequence[PromptSample], tokenizer: Tokenizer) -> RewardTest | None:
    """Return the first prompt that fits in a response, with its record's answer and with wrong completions."""
    for sample in prompts:
        record = json.dumps([sample.prompt, sample.columns], ensure_ascii=False).encode(errors="replace")
        if len(record) <= MAX_TEST_BYTES:
            prompt, columns = json.loads(record)
            answers = [str(columns[name]) for name in ANSWER_COLUMNS if columns.get(name) not in (None, "")]
            texts = [*answers[:1], *WRONG_COMPLETIONS]
            eos = tokenizer.find_id(tokenizer.special_tokens.get("eos_token", ""))
            completions = [
                SampleCompletion(text=text, token_ids=ids if eos is None else [*ids, eos])
                for text, ids in zip(texts, tokenizer.encode_batch(texts), strict=True)
            ]
            return RewardTest(prompt=prompt, columns=columns, completions=completions)
    return None
