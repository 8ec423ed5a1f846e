"""The files that a job's reward functions need, and the test of these functions in a dry run.

The client reads a reward file to find its siblings, and runs it only in a child process.
"""

import ast
import os
import shutil
from collections.abc import Collection, Iterator, Mapping
from contextlib import closing, suppress
from copy import deepcopy
from itertools import count
from pathlib import Path, PurePosixPath
from tempfile import TemporaryDirectory
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.codes import Code
from workers.common.messages.reason import Json, Reason, kinds_in
from workers.common.rewards import RewardRequest, RewardSource
from workers.recipes.finetune.parsing import read_params
from workers.recipes.finetune.settings import Params, name_rewards, split_reward
from workers.rollouts.rewards.answers import GRADERS
from workers.rollouts.rewards.child import find_top_package
from workers.rollouts.rewards.process import RewardProcess

REWARD_FOLDER = "reward-code"
"""The start of the names of uploads that belong to rewards. So none replaces a file of the recipe or is trained on."""
MAX_NAME_CHARACTERS = 255
MAX_SHOWN_CHARACTERS = 80


def list_rewards(value: Any) -> list[str]:
    """Return the items of the option `reward`. Raises ValueError."""
    items = value if isinstance(value, list | tuple) else [value]
    if not all(isinstance(item, str | Path) for item in items):
        raise ValueError(Reason.of("reward_not_named", value=repr(value)))
    return [part.strip() for item in items for part in str(item).split(",")]


def locate_rewards(value: Any, folder: Path) -> list[str]:
    """Return the items of the option `reward`, with paths that start from a folder."""
    pairs = map(split_reward, list_rewards(value))
    return [f"{folder / os.path.expanduser(file)}:{function}" if file else function for file, function in pairs]


def name_reward_files(options: Json, taken: Collection[str] = ()) -> tuple[dict[str, Path], Json]:
    """Return the local files of the rewards by name, and the options that name them. Raises ValueError.

    The names share no folder with those in `taken`.
    """
    if not options.get("reward"):
        return {}, {}
    paths: dict[str, Path] = {}
    rewards = []
    prefixes: dict[Path, str] = {}
    for file, function in map(split_reward, locate_rewards(options["reward"], Path.cwd())):
        if not file:
            rewards.append(function)
            continue
        path = Path(os.path.normpath(file))
        if not path.is_file():
            raise ValueError(Reason.of("reward_file_missing", file=str(path)))
        root, files = collect_files(path)
        prefix = prefixes.setdefault(root, _choose_prefix([*taken, *paths]))
        paths |= {f"{prefix}/{each.relative_to(root).as_posix()}": each for each in files}
        rewards.append(f"{prefix}/{path.relative_to(root).as_posix()}:{function}")
    overrides = [*options.get("overrides", ())]
    for index, override in enumerate(overrides):
        key, _, value = (part.strip() for part in override.partition("="))
        if key == "python" and value.endswith(".txt") and Path(value).is_file():
            paths[f"{REWARD_FOLDER}/{Path(value).name}"] = Path(value).absolute()
            overrides[index] = f"python={REWARD_FOLDER}/{Path(value).name}"
    return paths, {"reward": rewards} | ({"overrides": overrides} if overrides else {})


def _choose_prefix(names: Collection[str]) -> str:
    used = {name.partition("/")[0] for name in names}
    prefixes = (f"{REWARD_FOLDER}-{number}" if number > 1 else REWARD_FOLDER for number in count(1))
    return next(each for each in prefixes if each not in used)


def needs_upload(file: str, data: Collection[str]) -> bool:
    """Return whether a reward has a file that is neither a path on the nodes nor among a job's `data`."""
    path = PurePosixPath(file)
    return bool(file) and not path.is_absolute() and {path, *path.parents}.isdisjoint(map(PurePosixPath, data))


def name_cloned_rewards(params: Json, source: Json, data: Collection[str]) -> tuple[dict[str, Path], list[str]]:
    """Return the local files that a clone's rewards add to those of its source's spec, and the renamed rewards."""
    rewards = list_rewards(params["reward"])
    known = [*data, *(split_reward(each)[0] for each in list_rewards(source["params"].get("reward") or []))]
    files = {each: split_reward(each)[0] for each in rewards}
    added = [
        reward
        for reward, file in files.items()
        if needs_upload(file, [*filter(None, known)]) and os.path.isfile(os.path.expanduser(file))
    ]
    paths, options = name_reward_files({"reward": added}, data)
    renamed = dict(zip(added, options.get("reward", ()), strict=True))
    return paths, [renamed.get(each, each) for each in rewards]


def collect_files(reward_file: Path) -> tuple[Path, list[Path]]:
    """Return the folder at which the uploads' names start, and a reward file with the files that it needs.

    That is the file's folder or, if it imports from its own package, the folder that contains the package.
    """
    levels = max((getattr(node, "level", 0) for node in _list_nodes(reward_file)), default=0)
    top = find_top_package(reward_file, levels)
    nearby = _follow_references([reward_file], reward_file.parent)
    nodes = [node for file in nearby if file.suffix == ".py" for node in _list_nodes(file)]
    imports_package = any(not level and parts[0] == top.name for level, parts in _list_imports(nodes))
    if not (levels or imports_package):
        return reward_file.parent, nearby
    packages = [folder / "__init__.py" for folder in reward_file.parents if folder.is_relative_to(top)]
    return top.parent, _follow_references([reward_file, *filter(os.path.isfile, packages)], top.parent)


def _follow_references(files: list[Path], root: Path) -> list[Path]:
    """Add the files below `root` that `files` import or name in a string, transitively. The reward's is first."""
    folder = files[0].parent
    found = [*files]
    for file in found:  # the list grows
        if file is files[0] or file.suffix == ".py":
            nodes = _list_nodes(file)
            packages = {each for each in file.parents if root in each.parents and folder.is_relative_to(each)}
            needed = {*_find_named_files(nodes, {folder, file.parent, *packages})}
            needed |= {*_find_modules(nodes, file, folder), *_find_modules(nodes, file, root)}
            found += sorted(each for each in needed - set(found) if each.is_relative_to(root))
    return found


def _list_nodes(file: Path) -> list[ast.AST]:
    with suppress(SyntaxError, ValueError):  # the service reports it, or a later Python accepts it
        return list(ast.walk(ast.parse(file.read_bytes())))
    return []


def _list_imports(nodes: list[ast.AST]) -> Iterator[tuple[int, list[str]]]:
    """Yield the number of leading dots and the parts of each imported name."""
    for node in nodes:
        for alias in node.names if isinstance(node, ast.Import | ast.ImportFrom) else ():
            name = f"{getattr(node, 'module', None) or ''}.{alias.name}"
            yield getattr(node, "level", 0), name.lstrip(".").split(".")


def _find_modules(nodes: list[ast.AST], file: Path, root: Path) -> Iterator[Path]:
    for level, parts in _list_imports(nodes):
        place = file.parents[min(level, len(file.parents)) - 1] if level else root
        for part in parts:
            place /= part
            yield from filter(os.path.isfile, (place.with_suffix(".py"), place / "__init__.py"))


def _find_named_files(nodes: list[ast.AST], folders: set[Path]) -> Iterator[Path]:
    """Yield the files that strings name, also as a folder and a file, and all of a folder that ends with a slash."""
    strings = {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
    names = {each.removeprefix("./").lstrip("/") for each in strings if len(each) <= MAX_NAME_CHARACTERS}
    names = {name for name in names if name and _is_visible(Path(name))}
    inner = {(folder / name, name) for folder in folders for name in names if os.path.isdir(folder / name)}
    for folder in folders | {path for path, _ in inner}:
        yield from filter(os.path.isfile, (folder / name for name in names))
    for folder in (path for path, name in inner if name.endswith("/")):
        yield from (each for each in folder.rglob("*") if each.is_file() and _is_visible(each.relative_to(folder)))


def _is_visible(path: Path) -> bool:
    """Return whether a path is neither hidden, as files with credentials are, nor leaves its folder."""
    return bool(path.parts) and not any(part.startswith((".", "__pycache__")) for part in path.parts)


def try_rewards(dry_run: Json, paths: Mapping[str, Path]) -> Json:
    """Return a dry run with the rewards of its sample completions. The functions get a copy of the job's files."""
    preview = deepcopy(dry_run["preview"])
    if not preview.get("reward_test"):
        return dry_run
    preview["notes"] = [note for note in preview["notes"] if (note["parts"] or {}).get("kind") != Code.REWARDS_NOT_RUN]
    params = read_params(dry_run["spec"]["params"])
    with TemporaryDirectory(prefix="muster-rewards-") as folder:
        for name in (name for name in paths if name.startswith(REWARD_FOLDER)):
            Path(folder, name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(paths[name], Path(folder, name))
        for name, (file, function) in zip(name_rewards(params.reward), map(split_reward, params.reward), strict=True):
            source = RewardSource(function, Path(folder, file) if file else None)
            if why := _score_samples(preview["reward_test"], name, source, params.reward_timeout):
                # The job's environment may have a package that this machine lacks.
                is_missing = Code.REWARD_MISSING_MODULE in kinds_in(why) or "ModuleNotFoundError" in why
                messages = preview["notes"] if is_missing else preview["reward_test"]["errors"]
                why = Reason.of("reward_untested", why=why) if is_missing else why
                messages.append({"text": str(why), "parts": why.parts})
            elif why := _check_values(preview["reward_test"], name, source):
                preview["notes"].append({"text": str(why), "parts": why.parts})
    if why := _compare_totals(preview["reward_test"], params):
        preview["notes"].append({"text": str(why), "parts": why.parts})
    return dry_run | {"preview": preview}


def _select_answers(test: Json) -> list[Json]:
    """Return the right and the wrong completion, or none. A service of release 0.5.0 labels none."""
    return [each for each in test["completions"] if each.get("is_right") is not None]


def _check_values(test: Json, name: str, source: RewardSource) -> Reason | None:
    """Return a warning about one function. A user's may judge only the form, so it need not prefer the right answer."""
    answers = _select_answers(test)
    is_grader = source.file is None and source.function in GRADERS
    if is_grader and answers and not answers[0]["rewards"][name]:
        shown = {"text": repr(answers[0]["text"][-MAX_SHOWN_CHARACTERS:]), "column": repr(test["answer_column"])}
        return Reason.of("reward_misses_answer", name=name, value=str(answers[0]["rewards"][name]), **shown)
    values = {each["rewards"][name] for each in test["completions"]}
    return Reason.of("reward_equal_values", name=source.label, value=str(values.pop())) if len(values) == 1 else None


def _compare_totals(test: Json, params: Params) -> Reason | None:
    """Return whether the weighted sum prefers the right answer, if all functions have run."""
    rewards = [each["rewards"] for each in _select_answers(test)]
    if test["errors"] or not rewards or len(rewards[0]) < len(params.reward):
        return None
    weights = [*map(float, params.reward_weights)] or [1.0] * len(params.reward)
    right, wrong = (
        sum(weight * (value or 0) for weight, value in zip(weights, each.values(), strict=True)) for each in rewards
    )
    values = {"right": f"{right:g}", "wrong": f"{wrong:g}", "column": repr(test["answer_column"])}
    return Reason.of("rewards_prefer_right" if right > wrong else "rewards_ignore_right", **values)


def _score_samples(test: Json, name: str, source: RewardSource, timeout: float) -> Reason | None:
    """Add a function's rewards to the sample completions, and return why it failed, if it did."""
    completions = test["completions"]
    texts, token_ids = ([each[key] for each in completions] for key in ("text", "token_ids"))
    request = RewardRequest(
        [test["prompt"]],
        [test["columns"]],
        texts,
        token_ids,
        step=0,
        steps_total=1,
        open_groups=[0] if test.get("opens_reasoning") else [],
        answer_columns=[test["answer_column"]] if "answer_column" in test else [],
    )
    try:
        with closing(RewardProcess([source], timeout, seed=0)) as process:
            scores = process.score(request, lambda: None)
    except ProgramError as error:
        return Reason.from_error(error)
    for completion, [reward] in zip(completions, scores.rewards, strict=True):
        completion["rewards"][name] = reward
    return Reason(scores.error, scores.error_parts) if scores.error else None
