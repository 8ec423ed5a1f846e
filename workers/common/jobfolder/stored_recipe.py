"""What the copy of the fine-tuning recipe in a stored bundle supports, without running it.

Since release 0.7.0, a copy has a record, recipe.json, with the recipe's version and options. A user may edit the copy
and leave the record as it is. So the record also has the SHA-256 of each file that declares options, and it applies
only while they all match.

An edited or older copy is searched instead. This is the only module that knows the recipe's file names and source
text. Its constants describe released code, so they do not follow a refactoring of the recipe.
"""

import hashlib
import json
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from workers.common.jobfolder import bundle

RECORD = "recipe.json"
NAME = "muster.finetune"
"""Distinguishes the record from another program's file of the same name."""
MAX_RECORD_BYTES = 64 << 10

# Releases 0.2.0 to 0.6.0, which have no record.
SETTINGS = "settings.py"
PROGRAM_FILES = (("program.py",), (SETTINGS,), ("models/decoder.py", "decoder.py"))
"""Identifies the recipe by one file of each group. Release 0.2.0 has no `models` folder."""
ON_POLICY_FILE = "objectives/on_policy.py"
"""Present since release 0.5.0."""
SHALLOW_MERGE = b"DEFAULTS | drop_nulls({**given, **params.config})"
"""In settings.py of release 0.2.0."""
LATENT_TARGETS = b"config.latent and params.lora_targets == Params.lora_targets"
"""In models/config.py of release 0.5.0."""

# Release 0.7.0, whose record a user may delete.
OPTION_FILES = (SETTINGS, *(f"option_groups/{name}.py" for name in ("data", "model", "rollouts", "training")))

ReadFiles = Callable[[Collection[str]], Mapping[str, bytes]]
"""Returns the content of those named files that exist."""


@dataclass(frozen=True, slots=True)
class Record:
    """The content of recipe.json, apart from NAME. Later releases may add keys, but must keep these."""

    version: int
    """Increase it when Muster must tell a new behavior of the recipe from that of stored copies."""
    options: list[str]
    """The keys that `params` may have."""
    option_files: dict[str, str]
    """The SHA-256 of each file that declares options."""


def is_recipe(code: bytes) -> bool:
    """Return whether a bundle is a copy of the recipe, edited or not."""
    if _is_recorded(code):
        return True
    return all(any(bundle.has_file(code, name) for name in names) for names in PROGRAM_FILES)


def has_option(code: bytes, name: str) -> bool:
    """Return whether the recipe in a bundle accepts a key of `params`. Raises BundleError."""
    read = partial(bundle.read_files, code)
    record = _read_record(read)
    if record and _is_current(record, read):
        return name in record.options
    # An option is a dataclass field. Its name alone may also be a word of another option's help.
    declaration = re.compile(rb"^[ \t]+%b[ \t]*:" % re.escape(name.encode()), re.MULTILINE)
    return any(map(declaration.search, read(record.option_files if record else OPTION_FILES).values()))


def has_rewards(code: bytes) -> bool:
    """Return whether a bundle is a copy of the recipe that calls reward functions."""
    return _is_recorded(code) or bundle.has_file(code, ON_POLICY_FILE)


def adapts_latent_attention(code: bytes) -> bool:
    """Return whether the default LoRA targets of a bundle's recipe are in latent attention. Raises BundleError."""
    return not _is_recorded(code) and LATENT_TARGETS in bundle.read_file(code, "models/config.py")


def ignores_theta_override(folder: Path) -> bool:
    """Return whether the recipe in an unpacked bundle prefers a nested `rope_theta` to that of `params.config`."""
    read = partial(_read_folder, folder)
    record = _read_record(read)
    if record and _is_current(record, read):
        return False
    return SHALLOW_MERGE in read([SETTINGS]).get(SETTINGS, b"")


def _is_recorded(code: bytes) -> bool:
    """Return whether a bundle is readable and has a record that applies."""
    read = partial(bundle.read_files, code)
    try:
        record = _read_record(read)
        return record is not None and _is_current(record, read)
    except bundle.BundleError:
        return False


def _is_current(record: Record, read: ReadFiles) -> bool:
    found = read(record.option_files)
    return {name: hashlib.sha256(content).hexdigest() for name, content in found.items()} == record.option_files


def _read_record(read: ReadFiles) -> Record | None:
    """Return the record, or None if the file is absent or has any other content."""
    content = read([RECORD]).get(RECORD, b"")
    try:
        values = json.loads(content) if len(content) <= MAX_RECORD_BYTES else None
    except (ValueError, RecursionError):
        return None
    match values:
        case {"name": name, "version": int(version), "options": list(options), "option_files": dict(files)}:
            return Record(version, options, files) if name == NAME and files else None
    return None


def _read_folder(folder: Path, names: Collection[str]) -> dict[str, bytes]:
    # A job's folder also has its uploaded data, which may be large and have any name.
    paths = {name: folder / name for name in names if (folder / name).is_file()}
    return {name: path.read_bytes() for name, path in paths.items() if path.stat().st_size <= bundle.MAX_SOURCE}
