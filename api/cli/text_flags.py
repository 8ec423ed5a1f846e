"""The flags whose value is a text or the name of a file with that text."""

import os
from pathlib import Path

from workers.common.jobfolder.jobfile import decode_text
from workers.recipes.finetune.option_groups.data import SYSTEM_FILE


def read_template(template: str) -> str:
    """Return the contents of a template file. A built-in name or Jinja source is returned unchanged."""
    is_source = "{{" in template or "{%" in template
    if is_source or not template.endswith((".jinja", ".jinja2", ".j2")):
        return template
    return _read_text("--template", template, "a Jinja chat template")


def read_system(system: str | None) -> str | None:
    """Return the value of --system or, as ms-swift does, the text of the file that it names."""
    is_file = system and system.endswith(".txt") and (SYSTEM_FILE.fullmatch(system) or os.path.isfile(system))
    if not is_file:
        return system
    return _read_text("--system", str(system), "the system message").replace("\r\n", "\n").strip()


def _read_text(flag: str, file: str, content: str) -> str:
    try:
        text = decode_text(Path(file).read_bytes())
    except ValueError as error:
        raise ValueError(f"{flag} {file}: the file {error}") from error
    if not text.strip():
        raise ValueError(f"{flag} {file}: the file is empty; write {content} into it")
    return text
