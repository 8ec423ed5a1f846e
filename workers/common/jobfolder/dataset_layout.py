"""The files and records that a configuration and a split select in a dataset's folder or hub repository.

The rules are those of the `datasets` library, with differences that favor the author's intent: a dataset card may begin
with a byte order mark, an extension may be in uppercase, a file that matches two split keywords is read once, and
Markdown is never data.

The light client chooses its uploads with this module, so it reads no data file and supports Python 3.10.
"""

import json
import os
import posixpath
import re
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, abridge

DATASET_ID = re.compile(r"(?!.*(--|\.\.))\w[\w.-]{0,95}/\w([\w.-]{0,94}\w)?(@\w[\w./+-]{0,199})?", re.ASCII)
FILE_NAME = re.compile(r"[^@]*\.(jsonl?|ndjson|[ct]sv|parquet|te?xt|md|npy|gz|zstd?|xz|bz2)", re.IGNORECASE)
CARD_FILES = ("README.md", ".huggingface.yaml")
FRONT_MATTER = re.compile(r"\s*---[ \t]*[\r\n]+(.*?)[\r\n]---[ \t]*([\r\n]|\Z)", re.DOTALL)
METADATA_FILES = {"README.md", "config.json", "dummy_data.zip"} | {
    f"dataset_{name}.json" for name in ("info", "infos", "dict")
}
READER_OPTIONS = {
    *("field", "filters", "columns", "usecols", "names", "column_names", "header", "skiprows", "skipfooter", "nrows"),
    *("comment", "quoting", "quotechar", "escapechar", "sample_by"),
}
"""The keys of a configuration that would give other records than the files have."""
FORMATS = {"jsonl": "json", "ndjson": "json", "tsv": "csv"} | {
    name: name for name in ("json", "csv", "parquet", "txt", "arrow", "tar", "zip", "xml")
}
"""By extension. The readers refuse the last four by name, which is better than training on a file beside them."""
PREFERRED_EXTENSIONS = ("csv", "json", "jsonl", "arrow", "parquet")
"""Of equally common extensions, the last one wins."""
ANNOTATIONS = re.compile(r"(.*/)?metadata\.(csv|jsonl|parquet)")
"""Such files decide the format only if there are no others."""
NUMBERED_FILE = re.compile(r"data/([^/]*?)-\d{5}-of-\d{5}[^/]*\.[^/]*")
SERIES_MEMBER = re.compile(r"(.*)\d{5}-of-(\d{5})\D[^/]*")
KEYWORDS = {
    "train": ("train", "training"),
    "validation": ("validation", "valid", "dev", "val"),
    "test": ("test", "testing", "eval", "evaluation"),
}
KEYWORD_PATTERNS = (
    ("**/{0}/**", "**/{0}{1}*/**", "**/*{1}{0}/**", "**/*{1}{0}{1}*/**"),
    ("**/{0}{1}*", "**/*{1}{0}{1}*"),
)
"""Keywords in the names of files count only if no folder has one."""
WILDCARDS = {"**/": "(?:.*/)?", "**": ".*", "*": "[^/]*", "?": "[^/]"}
BOUND = r"(?:(-?\d+(?:_\d+)*)(%?))?"
SLICE = re.compile(rf"(\w+(?:\.\w+)*)(?:\[{BOUND}:{BOUND}\])?(?:\((closest|pct1_dropremainder)\))?")
Span = tuple[int, int | None]
"""The start and the stop of a slice of one file's records."""
Count = Callable[[str, int | None], int]
"""Returns the number of a file's records, or a limit if it has more."""
ParseYaml = Callable[[str], Any]


def is_dataset_id(name: str, folder: Path | None = None) -> bool:
    """Return whether a name is OWNER/NAME[@REVISION], and not a path, even a mistyped one, that starts in `folder`."""
    if not DATASET_ID.fullmatch(name) or FILE_NAME.fullmatch(name):
        return False
    return folder is None or not os.path.lexists(folder / (name if "@" in name else name.partition("/")[0]))


@dataclass(frozen=True)
class Dataset:
    """The splits of one configuration."""

    name: str
    splits: dict[str, list[str]]
    files: Collection[str]
    """All files of the folder or repository."""
    config: str = "default"

    @property
    def validation_split(self) -> str:
        """The split to evaluate on, if none is named."""
        return next((name for name in ("validation", "test") if name in self.splits), "train")

    def list_files(self, expression: str) -> list[str]:
        """Return all files of the splits that an expression names. Raises ProgramError."""
        return [file for part in parse_split(expression) for file in self._list_split(part[1])]

    def select(self, expression: str, count: Count) -> list[tuple[str, Span | None]]:
        """Return the files of an expression such as train[:10%]+test, each with its slice unless it is read whole."""
        selected: list[tuple[str, Span | None]] = []
        for part in parse_split(expression):
            files = self._list_split(part[1])
            selected += _slice_files(files, _resolve_bounds(part, files, count), count)
        if not selected:
            raise ProgramError(Reason.of("dataset_split_empty", name=self.name, split=expression))
        return selected

    def describe(self, expression: str, chosen: Sequence[str]) -> Reason:
        """Return a note that names the files of an expression, and any shards that are missing."""
        names = [*dict.fromkeys(chosen)]
        where = {"name": self.name, "config": self.config, "split": expression}
        note = Reason.of("dataset_files", count=len(names), files=abridge(names), **where)
        series = Counter(each.groups() for each in map(SERIES_MEMBER.fullmatch, {*self.list_files(expression)}) if each)
        for (prefix, total), found in sorted(series.items()):
            if found < int(total):
                files = f"{prefix}*-of-{total}"
                return Reason.of("dataset_shards_missing", why=note, files=files, found=found, total=int(total))
        return note

    def describe_unused(self, used: Collection[str]) -> list[Reason]:
        """Return a note that names the other files, if there are any. Data comes first, since the list is abridged."""
        unused = sorted(name for name in {*self.files} - {*used, *CARD_FILES} if "/." not in f"/{name}")
        unused.sort(key=lambda name: not _list_extensions(name))
        return [Reason.of("dataset_unused", name=self.name, count=len(unused), files=abridge(unused))] if unused else []

    def _list_split(self, split: str) -> list[str]:
        if split not in (*self.splits, "all"):
            raise ProgramError(
                Reason.of("dataset_no_split", name=self.name, split=split, splits=abridge([*self.splits]))
            )
        files = self.splits.get(split, [file for each in self.splits.values() for file in each])
        missing = sorted({*files} - {*self.files})
        if missing or not files:
            why = abridge(missing) if missing else f"split {split}"
            raise ProgramError(Reason.of("dataset_files_missing", name=self.name, files=why))
        return files


def parse_split(expression: str) -> list[re.Match[str]]:
    """Return the terms of a split expression as matches of SLICE. Raises ProgramError."""
    parts = [SLICE.fullmatch(part.strip()) for part in expression.split("+")]
    if not all(part and _has_valid_units(part) for part in parts):
        raise ProgramError(Reason.of("dataset_split_invalid", split=repr(expression)))
    return [*filter(None, parts)]


def _has_valid_units(part: re.Match[str]) -> bool:
    """Also refuse train[100:50%], where the library reads a number of records as a percentage."""
    if not (part[3] or part[5]):
        return not part[6]
    return all(abs(int(bound or 0)) <= (100 if unit else 0) for bound, unit in (part.group(2, 3), part.group(4, 5)))


def _resolve_bounds(part: re.Match[str], files: Sequence[str], count: Count) -> Span:
    """Return a term's bounds within its split. Only percentages and negative bounds need every file to be counted."""
    is_percent = part[3] or part[5]
    total = sum(count(file, None) for file in files) if is_percent or "-" in part[0] else 0

    def resolve(text: str) -> int:
        bound = int(text)
        if is_percent:
            bound = bound * (total // 100) if part[6] == "pct1_dropremainder" else round(bound * total / 100)
        return max(0, total + bound) if bound < 0 else bound

    return resolve(part[2] or "0"), resolve(part[4]) if part[4] else None


def _slice_files(files: Sequence[str], bounds: Span, count: Count) -> Iterator[tuple[str, Span | None]]:
    """Count no further than necessary, so that the first records of a large dataset need only its first file."""
    start, stop = bounds
    for file in files:
        if stop is not None and stop <= start:
            return
        if not start and stop is None:
            yield file, None
            continue
        size = count(file, (stop or start) + 1)
        is_cut = stop is not None and stop < size
        if start < size:
            yield file, (start, stop if is_cut else None) if start or is_cut else None
        start = max(0, start - size)
        stop = None if stop is None else stop - size


def group_files(files: Sequence[str]) -> Dataset:
    """Return files that were named one by one as the split `train`, as `data_files` of `load_dataset` does."""
    return Dataset(abridge(files, 3), {"train": [*files]}, files)


def is_alias(root: Path, folder: Path) -> bool:
    """Return whether a subfolder is a link that would repeat files: one into `root`, or to a folder above the link."""
    if not folder.is_symlink():
        return False
    target = folder.resolve()
    return target.is_relative_to(root.resolve()) or folder.parent.resolve().is_relative_to(target)


def list_folder(folder: Path) -> list[str]:
    """Return the relative paths of a folder's files, except in hidden folders and aliases. Raises ProgramError."""

    def refuse(error: OSError) -> None:
        raise ProgramError(Reason.of("text_unreadable", file=str(error.filename), why=error)) from error

    files: list[str] = []
    for parent, folders, names in os.walk(folder, onerror=refuse, followlinks=True):
        folders[:] = [name for name in folders if not (name.startswith(".") or is_alias(folder, Path(parent, name)))]
        files += [Path(parent, name).relative_to(folder).as_posix() for name in names]
    return files


def open_dataset(
    name: str, files: Collection[str], config: str | None, read: Callable[[str], bytes], parse_yaml: ParseYaml
) -> Dataset:
    """Find a configuration's splits among relative paths. Only CARD_FILES are read. Raises ProgramError."""
    script = posixpath.basename(name.rstrip("/")).partition("@")[0] + ".py"
    if script in files:
        raise ProgramError(Reason.of("dataset_script", name=name, file=script))
    files = sorted(files)
    try:
        configs = _read_configs({file: read(file) for file in CARD_FILES if file in files}, parse_yaml)
        config = _choose_config(name, configs, config)
        if options := sorted(READER_OPTIONS & configs[config].keys()):
            raise ProgramError(Reason.of("dataset_reader_options", name=name, options=", ".join(options)))
        splits = _find_splits(files, configs[config])
    except ProgramError:
        raise
    except (OSError, ValueError, LookupError, TypeError, AttributeError, re.error) as error:  # any YAML can be there
        raise ProgramError(Reason.of("dataset_card_invalid", name=name, why=repr(error))) from error
    if not splits:
        raise ProgramError(Reason.of("dataset_no_files", name=name, files=abridge(files) or "-"))
    return Dataset(name, splits, files, config)


def _read_configs(cards: dict[str, bytes], parse_yaml: ParseYaml) -> dict[str, Any]:
    configs = None
    for file, content in cards.items():
        text = content.decode(json.detect_encoding(content), "replace")
        if file.endswith(".md"):
            text = match[1] if (match := FRONT_MATTER.match(text)) else ""
        if "configs" in text:
            configs = (parse_yaml(text) or {}).get("configs", configs)
    return {str(each["config_name"]): each for each in configs or [{"config_name": "default"}]}


def _choose_config(name: str, configs: dict[str, Any], config: str | None) -> str:
    defaults = [key for key, each in configs.items() if len(configs) == 1 or key == "default" or each.get("default")]
    if config and config not in configs:
        raise ProgramError(Reason.of("dataset_no_config", name=name, config=config, configs=abridge([*configs], 30)))
    if not config and len(defaults) != 1:
        raise ProgramError(Reason.of("dataset_needs_config", name=name, configs=abridge([*configs], 30)))
    return config or defaults[0]


def _find_splits(files: Sequence[str], config: dict[str, Any]) -> dict[str, list[str]]:
    base = posixpath.normpath(config.get("data_dir") or ".") + "/"
    base = base.removeprefix("./")
    files = [file.removeprefix(base) for file in files if file.startswith(base)]
    declared = config.get("data_files")
    if declared is None:
        splits = {split: _keep_main_format(names) for split, names in _infer_splits(files).items()}
    else:
        has_splits = isinstance(declared, list) and any(isinstance(each, dict) for each in declared)
        entries = declared if has_splits else [{"split": "train", "path": declared}]
        splits = {str(each["split"]): _match_declared(files, each["path"]) for each in entries}
    return {split: [base + file for file in names] for split, names in splits.items() if names or declared}


def _match_declared(files: Sequence[str], paths: str | list[str]) -> list[str]:
    """Return the files of `data_files`. One that is named without wildcards is kept, also if it does not exist."""
    found: list[str] = []
    for pattern in map(posixpath.normpath, [paths] if isinstance(paths, str) else paths):
        found += _keep_main_format(_match(files, pattern)) if re.search(r"[*?\[]", pattern) else [pattern]
    return found


def _infer_splits(files: Sequence[str]) -> dict[str, list[str]]:
    visible = _match(files, "**")
    numbered = [*filter(None, map(NUMBERED_FILE.fullmatch, visible))]
    splits = {
        name: [each[0] for each in numbered if each[1] == name] for name in (*KEYWORDS, *(x[1] for x in numbered))
    }
    for templates in KEYWORD_PATTERNS:
        if any(splits.values()):
            break
        for split, words in KEYWORDS.items():
            patterns = [template.format(word, "[-._ 0-9]") for word in words for template in templates]
            splits[split] = [*dict.fromkeys(file for pattern in patterns for file in _match(visible, pattern))]
    return splits if any(splits.values()) else {"train": visible}


def _match(files: Sequence[str], pattern: str) -> list[str]:
    """Return the files that a glob matches. It must spell out the start of hidden names and of folders such as __x."""

    def translate(token: re.Match[str]) -> str:
        is_class = token[0].startswith("[") and len(token[0]) > 1
        return token[0].replace("[!", "[^", 1) if is_class else WILDCARDS.get(token[0], re.escape(token[0]))

    def count_special(path: str) -> tuple[int, int]:
        return f"/{path}".count("/."), f"/{posixpath.dirname(path)}".count("/__")

    expression = re.compile(re.sub(r"\*\*/|\*\*\Z|\[[^\]]+\]|.", translate, pattern))
    matched = (file for file in filter(expression.fullmatch, files) if count_special(file) == count_special(pattern))
    return [file for file in matched if posixpath.basename(file) not in METADATA_FILES - {posixpath.basename(pattern)}]


def _list_extensions(file: str) -> list[str]:
    return [each for each in posixpath.basename(file).lower().split(".")[1:] if each in FORMATS]


def _keep_main_format(files: Sequence[str]) -> list[str]:
    """Return the files that have the format of the most common extension."""
    voters = [file for file in files if not ANNOTATIONS.fullmatch(file) and _list_extensions(file)] or files
    counts = Counter(each for file in voters for each in _list_extensions(file))
    ranks = {name: rank for rank, name in enumerate(PREFERRED_EXTENSIONS, 1)}
    main = max(counts, key=lambda name: (counts[name], ranks.get(name, 0), name), default="")
    return [file for file in files if FORMATS.get(main) in map(FORMATS.get, _list_extensions(file))]
