"""Resolution of a model or adapter folder, and of its base model, to weight files."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.text.readers.files import reading
from workers.weights.pretrained.hub import ModelSource

ADAPTER_CONFIG, RECORD = "adapter_config.json", "muster.json"


@dataclass(frozen=True, slots=True)
class ModelFiles:
    """A Hugging Face model folder, and an adapter to merge into it."""

    weights: Path
    adapter: Path | None = None

    @property
    def tokenizer(self) -> Path:
        """The folder with the tokenizer, the chat template and the stop tokens. An exported adapter has the job's."""
        return self.adapter if self.adapter and (self.adapter / "tokenizer.json").is_file() else self.weights


def is_model_folder(folder: Path) -> bool:
    """Return whether a folder has a model or an adapter."""
    return (folder / "config.json").is_file() or (folder / ADAPTER_CONFIG).is_file()


def locate_model(folder: Path, source: ModelSource) -> ModelFiles:
    """Return the files of a folder's model. The base model of an adapter may be downloaded."""
    is_adapter = (folder / ADAPTER_CONFIG).is_file()
    return ModelFiles(locate_base(folder, source).weights, folder) if is_adapter else ModelFiles(folder)


def locate_base(folder: Path, source: ModelSource) -> ModelFiles:
    """Return the model that an export was trained from, at the job's revision."""
    name = revision = None
    if (folder / ADAPTER_CONFIG).is_file():
        name, revision = map(read_json(folder / ADAPTER_CONFIG).get, ("base_model_name_or_path", "revision"))
    elif (folder / RECORD).is_file():
        name, revision = map(read_json(folder / RECORD).get("base", {}).get, ("name", "revision"))
    if not name:
        raise ProgramError(Reason.of("generate_no_base", folder=folder))
    try:
        return ModelFiles(source.fetch(name, revision).folder)
    except ProgramError as error:
        raise ProgramError(Reason.of("generate_base_missing", why=error)) from error


def read_json(path: Path) -> dict[str, Any]:
    """Return the object in a JSON file. Raises ProgramError."""
    with reading(path, ValueError, TypeError):
        return {**json.loads(path.read_bytes())}
