"""Checks of a job's reward functions that run none of their code."""

import ast
import json
import reprlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from posixpath import normpath
from typing import Any

from api.finetune.report import RewardTest, SampleCompletion
from api.finetune.request import read_on_policy
from api.finetune.sample_completions import asks_for_marker, invent_wrong_answer, mark_answer, write_reasoning
from api.reward_files import REWARD_FOLDER, needs_upload
from workers.common.jobfolder import bundle, stored_recipe
from workers.common.messages.reason import Reason
from workers.common.rewards import RewardSource
from workers.common.spec.model import JobFields
from workers.recipes.finetune.settings import split_reward
from workers.rollouts.rewards.answers import GRADERS, PADDED_INTEGER, expand_answers, join_messages, parse_string_list
from workers.rollouts.rewards.built_in import FinalAnswer, find_final_answer, is_prose
from workers.rollouts.rewards.process import locate_function
from workers.text.dataset import PROMPT_END_TOKENS
from workers.text.prompt_samples import PromptSample
from workers.text.tokenizer import Tokenizer

NON_ANSWERS = ("I do not know.", "")
"""A model may stop at once, and functions that divide by the length then fail."""
MAX_TEST_BYTES = 1 << 20
MAX_ANSWER_CHARACTERS = 100
"""Longer prose is probably a worked solution."""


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


def list_missing_rewards(spec: JobFields, code: bytes) -> list[Reason]:
    """Return an error for each reward file that is neither in a job's data nor in its bundle of the recipe."""
    params = read_on_policy({"params": spec.params})
    if params is None or not stored_recipe.has_rewards(code):
        return []
    files = dict.fromkeys(split_reward(each)[0] for each in params.reward)
    missing = [file for file in files if needs_upload(file, spec.data) and not bundle.has_file(code, normpath(file))]
    return [Reason.of("reward_not_cloned", file=file, folder=REWARD_FOLDER) for file in missing]


def check_answers(prompts: Sequence[PromptSample], rewards: Sequence[str]) -> list[Reason]:
    """Return a note on each kind of expected answer that the job's built-in rewards may not grade as intended."""
    found: dict[str, list[tuple[str, Any]]] = {}
    for sample in prompts if set(GRADERS) & set(rewards) else ():
        if (column := sample.answer_column) and (code := _find_doubt(sample.columns[column], sample.prompt, rewards)):
            found.setdefault(code, []).append((column, sample.columns[column]))
    notes = [
        Reason.of(code, count=1 + len(others), total=len(prompts), column=repr(column), value=reprlib.repr(value))
        for code, [(column, value), *others] in found.items()
    ]
    lacks_instruction = "math" in rewards and not any(asks_for_marker(join_messages(each.prompt)) for each in prompts)
    return [*notes, Reason.of("answers_not_requested")] if lacks_instruction else notes


def _find_doubt(value: Any, prompt: Any, rewards: Sequence[str]) -> str | None:
    answers = _list_final_answers(value, prompt, rewards)
    if not answers:
        return "answers_unreadable"
    has_words = is_prose(answers[0].text) or not answers[0].text.isascii()
    if not answers[0].is_marked and len(answers[0].text) > MAX_ANSWER_CHARACTERS and has_words:
        return "answers_unmarked"
    if "exact" in rewards and PADDED_INTEGER.fullmatch(answers[0].text):
        return "answers_padded"
    return "answers_serialized" if "exact" in rewards and len(parse_string_list(value)) > 1 else None


def _list_final_answers(value: Any, prompt: Any, rewards: Sequence[str]) -> list[FinalAnswer]:
    texts = expand_answers(value, prompt, is_math="exact" not in rewards and "math" in rewards)
    return [answer for each in texts if (answer := find_final_answer(each, is_expected=True)).text]


def check_reasoning(prompts: Sequence[PromptSample], tokenizer: Tokenizer, rewards: Sequence[str]) -> list[Reason]:
    """Return a note if the reward `format` asks for a think block after prompts that have closed theirs."""
    count = sum(_decode_end(each, tokenizer).endswith("</think>") for each in prompts) if "format" in rewards else 0
    return [Reason.of("reward_thinking_off", count=count, total=len(prompts))] if count else []


def _decode_end(sample: PromptSample, tokenizer: Tokenizer) -> str:
    return tokenizer.decode(sample.ids[-PROMPT_END_TOKENS:].tolist()).rstrip()


def create_reward_test(
    prompts: Sequence[PromptSample], tokenizer: Tokenizer, rewards: Sequence[str]
) -> RewardTest | None:
    """Return the first prompt that fits in a response, preferably one with an answer, and its sample completions."""
    eos = tokenizer.find_id(tokenizer.special_tokens.get("eos_token", ""))
    for sample in sorted(prompts, key=lambda each: each.answer_column is None):
        record = json.dumps([sample.prompt, sample.columns], ensure_ascii=False).encode(errors="replace")
        if len(record) > MAX_TEST_BYTES:
            continue
        prompt, columns = json.loads(record)
        is_open = _decode_end(sample, tokenizer).endswith("<think>")
        answers = _list_final_answers(columns.get(sample.answer_column), prompt, rewards)
        texts = _write_completions(join_messages(prompt), answers, rewards, is_open=is_open)
        completions = [
            SampleCompletion(text=text, token_ids=ids if eos is None else [*ids, eos], is_right=is_right)
            for (text, is_right), ids in zip(texts, tokenizer.encode_batch([text for text, _ in texts]), strict=True)
        ]
        details: dict[str, Any] = {"answer_column": sample.answer_column, "opens_reasoning": is_open}
        return RewardTest(prompt=prompt, columns=columns, completions=completions, **details)
    return None


def _write_completions(
    prompt: str, answers: Sequence[FinalAnswer], rewards: Sequence[str], *, is_open: bool
) -> list[tuple[str, bool | None]]:
    """Return texts, and whether each is right. Where the prompt asks for no form, the record or a reward gives it."""
    reasoning = write_reasoning(prompt + "<think>" * ("format" in rewards), is_open=is_open)
    forms = [prompt, *(each.context for each in answers if each.is_marked), "\\boxed{}" * ("math" in rewards)]
    form = next(filter(asks_for_marker, forms), "")
    values: dict[str, bool | None] = {"1": None} if reasoning or form else {}
    if accepted := [each.text for each in answers]:
        values = {accepted[0]: True, invent_wrong_answer(accepted[0], accepted): False}
    texts = [(reasoning + mark_answer(value, form), is_right) for value, is_right in values.items()]
    return [*texts, *((text, None) for text in NON_ANSWERS)]
