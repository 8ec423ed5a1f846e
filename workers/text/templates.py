"""Chat template selection: the model's own, a built-in one for base models, a file, or Jinja source."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.text.readers.decoding import read_chunks
from workers.text.readers.files import reading

BUILT_IN = {
    "chatml": (
        r"{% for message in messages %}"
        r"{{ '<|im_start|>' ~ message.role ~ '\n' ~ message.content ~ '<|im_end|>\n' }}"
        r"{% endfor %}{{ '<|im_start|>assistant\n' if add_generation_prompt }}"
    ),
    "alpaca": (
        r"{% for message in messages %}{{ '\n\n' if not loop.first }}"
        r"{% if message.role == 'system' %}{{ message.content }}"
        r"{% elif message.role == 'user' %}{{ '### Instruction:\n' ~ message.content }}"
        r"{% elif message.role == 'assistant' %}{{ '### Response:\n' ~ message.content ~ eos_token }}{% endif %}"
        r"{% endfor %}{{ '\n\n### Response:\n' if add_generation_prompt }}"
    ),
    "plain": (
        r"{% for message in messages %}{{ message.content }}"
        r"{{ '\n\n' if message.role == 'system' }}{{ eos_token if message.role == 'assistant' }}{% endfor %}"
    ),
}


def is_template_file(template: str) -> bool:
    """Return whether the `template` option names a file."""
    return template.endswith((".jinja", ".jinja2", ".j2")) and not _is_source(template)


def read_source(path: Path) -> str:
    """Return the text of a template or tokenizer file."""
    with reading(path):
        return "".join(read_chunks(path, is_probe=True))


def find_template_files(folder: Path) -> dict[str, Path]:
    """Return a model's template files by template name."""
    named = {path.stem: path for path in sorted(folder.glob("additional_chat_templates/*.jinja"))}
    default = folder / "chat_template.jinja"
    return named | {"default": default} if default.is_file() else named


def load_templates(folder: Path, config: Mapping[str, Any]) -> dict[str, str]:
    """Return a model's templates by name. As in transformers, files replace the entry in tokenizer_config.json."""
    if files := find_template_files(folder):
        return {name: read_source(path) for name, path in files.items()}
    entry = config.get("chat_template") or {}
    if isinstance(entry, list):
        return {item["name"]: item["template"] for item in entry}
    return {"default": entry} if isinstance(entry, str) else dict(entry)


def select_template(template: str | None, model_templates: Mapping[str, str], has_tools: bool, adds_bos: bool) -> str:
    """Return the source for the `template` option, given the model's `model_templates` templates."""
    name = template or ("tool_use" if has_tools and "tool_use" in model_templates else "default")
    if name in model_templates:
        return model_templates[name]
    if name in BUILT_IN:
        return "{{ bos_token }}" + BUILT_IN[name] if adds_bos else BUILT_IN[name]
    if _is_source(name):
        return name
    choices = ", ".join([*model_templates, *BUILT_IN])
    if template:
        raise ProgramError(Reason.of("text_template_unknown", value=repr(template[:80]), choices=choices))
    raise ProgramError(Reason.of("text_no_template", choices=choices))


def _is_source(template: str) -> bool:
    return "{{" in template or "{%" in template
