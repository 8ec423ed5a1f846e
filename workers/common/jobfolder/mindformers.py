"""Recognition of MindFormers' command, configuration files and checkpoints."""

import posixpath
import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from workers.common.messages.reason import NOTHING, Reason

TRACKER_FILE = "latest_checkpointed_iteration.txt"
"""Written beside the `iteration_*` folders when one of them is complete."""
COMMON_FILE = "common.json"
"""In each `iteration_*` folder."""
META_FILE = "meta.json"
"""In each `rank_*` folder of the legacy format. It names the rank's newest complete file."""
LINKS_FOLDER = ".muster-resume"
"""In MindFormers' checkpoint folder: hard links to the newest checkpoint of each unfinished job."""
CONFIG_KEY = re.compile(r"^(base_config|run_mode|runner_config|train_dataset|parallel_config)\s*:", re.MULTILINE)
"""Top-level keys that no file of Muster has."""
LEGACY_FILE = "*_rank_[0-9]*-*_*.*"
CHECKPOINT_FILES = (TRACKER_FILE, COMMON_FILE, LEGACY_FILE, f"rank_0/{LEGACY_FILE}")


def is_mindformers_command(script: Sequence[str]) -> bool:
    """Return whether a spec's `script` runs MindFormers' entry point."""
    return bool(script) and posixpath.basename(script[0]) == "run_mindformer.py"


def is_mindformers_config(text: str) -> bool:
    """Return whether a YAML text configures MindFormers. It is not parsed, because those have aliases."""
    keys = set(CONFIG_KEY.findall(text))
    is_pynative = "train_dataset" in keys and re.search(r"^training\s*:", text, re.MULTILINE) is not None
    return is_pynative or "base_config" in keys or len(keys) > 1


def explain_mindformers_path(path: Path) -> Reason:
    """Say what to do with a model's path that is a YAML file, checkpoint or `output_dir` of MindFormers, if it is."""
    with suppress(OSError, ValueError):  # the caller reports an unreadable path
        if path.suffix in (".yaml", ".yml") and path.is_file() and is_mindformers_config(path.read_text()):
            return Reason.of("mindformers_config", path=path)
        is_file = path.match(LEGACY_FILE) and path.is_file()
        found = (file for each in (path, path / "checkpoint") for name in CHECKPOINT_FILES for file in each.glob(name))
        if is_file or (not (path / "config.json").exists() and any(found)):
            return Reason.of("mindformers_checkpoint", path=path)
    return NOTHING
