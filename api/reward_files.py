"""The files that a job's reward functions need, and the test of these functions in a dry run.

The client reads a reward file to find its siblings, and runs it only in a child process.
"""

import ast
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from copy import deepcopy
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, kinds_in
from workers.common.rewards import RewardRequest, RewardSource
from workers.recipes.finetune.settings import name_rewards, read_params, split_reward
from workers.rollouts.rewards.process import RewardProcess

Json = dict[str, Any]
REWARD_FOLDER = "reward-code"
"""The start of the names of uploads that belong to rewards. So none replaces a file of the recipe or is trained on."""
MAX_NAME_CHARACTERS = 255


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


def name_reward_files(options: Json) -> tuple[dict[str, Path], Json]:
    """Return the local files of the rewards by name, and the options that name them. Raises ValueError."""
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
        prefix = prefixes.setdefault(path.parent, f"{REWARD_FOLDER}-{len(prefixes) + 1}" if prefixes else REWARD_FOLDER)
        paths |= {f"{prefix}/{each.relative_to(path.parent).as_posix()}": each for each in collect_files(path)}
        rewards.append(f"{prefix}/{path.name}:{function}")
    overrides = [*options.get("overrides", ())]
    for index, override in enumerate(overrides):
        key, _, value = (part.strip() for part in override.partition("="))
        if key == "python" and value.endswith(".txt") and Path(value).is_file():
            paths[f"{REWARD_FOLDER}/{Path(value).name}"] = Path(value).absolute()
            overrides[index] = f"python={REWARD_FOLDER}/{Path(value).name}"
    return paths, {"reward": rewards} | ({"overrides": overrides} if overrides else {})


def collect_files(reward_file: Path) -> list[Path]:
    """Return a reward file, and those in or below its folder that it imports or names in a string, transitively."""
    root = reward_file.parent
    found = [reward_file]
    for file in found:  # the list grows
        if file is reward_file or file.suffix == ".py":
            nodes = _list_nodes(file)
            needed = {*_find_modules(nodes, file, root), *_find_named_files(nodes, {root, file.parent})}
            found += sorted(each for each in needed - set(found) if each.is_relative_to(root))
    return found


def _list_nodes(file: Path) -> list[ast.AST]:
    with suppress(SyntaxError, ValueError):  # the service reports it, or a later Python accepts it
        return list(ast.walk(ast.parse(file.read_bytes())))
    return []


def _find_modules(nodes: list[ast.AST], file: Path, root: Path) -> Iterator[Path]:
    for node in nodes:
        if not isinstance(node, ast.Import | ast.ImportFrom):
            continue
        level = getattr(node, "level", 0)
        for alias in node.names:
            place = file.parents[min(level, len(file.parents)) - 1] if level else root
            for part in filter(None, f"{getattr(node, 'module', None) or ''}.{alias.name}".split(".")):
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
    preview["notes"] = [note for note in preview["notes"] if (note["parts"] or {}).get("kind") != "rewards_not_run"]
    params = read_params(dry_run["spec"]["params"])
    with TemporaryDirectory(prefix="muster-rewards-") as folder:
        for name in (name for name in paths if name.startswith(REWARD_FOLDER)):
            Path(folder, name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(paths[name], Path(folder, name))
        for name, (file, function) in zip(name_rewards(params.reward), map(split_reward, params.reward), strict=True):
            source = RewardSource(function, Path(folder, file) if file else None)
            if why := _score_samples(preview["reward_test"], name, source, params.reward_timeout):
                # The job's environment may have a package that this machine lacks.
                is_missing = "reward_missing_module" in kinds_in(why) or "ModuleNotFoundError" in why
                messages = preview["notes"] if is_missing else preview["reward_test"]["errors"]
                why = Reason.of("reward_untested", why=why) if is_missing else why
                messages.append({"text": str(why), "parts": why.parts})
            elif len(values := {each["rewards"][name] for each in preview["reward_test"]["completions"]}) == 1:
                why = Reason.of("reward_equal_values", name=source.label, value=str(values.pop()))
                preview["notes"].append({"text": str(why), "parts": why.parts})
    return dry_run | {"preview": preview}


def _score_samples(test: Json, name: str, source: RewardSource, timeout: float) -> Reason | None:
    """Add a function's rewards to the sample completions, and return why it failed, if it did."""
    completions = test["completions"]
    texts, token_ids = ([each[key] for each in completions] for key in ("text", "token_ids"))
    request = RewardRequest([test["prompt"]], [test["columns"]], texts, token_ids, step=0, steps_total=1)
    try:
        with closing(RewardProcess([source], timeout, seed=0)) as process:
            scores = process.score(request, lambda: None)
    except ProgramError as error:
        return Reason.from_error(error)
    for completion, [reward] in zip(completions, scores.rewards, strict=True):
        completion["rewards"][name] = reward
    return Reason(scores.error, scores.error_parts) if scores.error else None
