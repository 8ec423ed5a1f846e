"""Resolution of a model or adapter folder, and of its base model, to weight files."""

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.text.chat_settings import ChatSettings, read_settings
from workers.weights.huggingface.adapter import read_adapter
from workers.weights.huggingface.adapter_config import read_adapter_config, read_json
from workers.weights.huggingface.token_rows import RECORD, describe_own_rows, find_own_rows
from workers.weights.huggingface.tokens import write_tokenizer
from workers.weights.pretrained.hub import ModelSource
from workers.weights.pretrained.snapshots import ADAPTER_CONFIG


@dataclass(frozen=True, slots=True)
class ModelFiles:
    """A Hugging Face model folder, and an adapter to merge into it."""

    weights: Path
    adapter: Path | None = None

    @contextmanager
    def opening_tokenizer(self) -> Iterator[Path]:
        """Yield a folder with the tokenizer, the chat template and the generation configuration."""
        if self.adapter is None:
            yield self.weights
            return
        with TemporaryDirectory(prefix="muster-tokenizer-") as name:
            write_tokenizer(Path(name), self.weights, self.adapter)
            shutil.copyfile(self.weights / "config.json", Path(name, "config.json"))  # it may name stop tokens
            yield Path(name)

    def describe_unreachable_rows(self) -> list[Reason]:
        """Return a note if the adapter has rows for tokens that the tokenizer lacks."""
        if self.adapter is None:
            return []
        return describe_own_rows(find_own_rows(read_adapter(self.adapter, self.weights), self.adapter, self.weights))


def is_model_folder(folder: Path) -> bool:
    """Return whether a folder has a model or an adapter."""
    return (folder / "config.json").is_file() or (folder / ADAPTER_CONFIG).is_file()


def read_trained_settings(folder: Path) -> ChatSettings:
    """Return the system prompt and the template arguments that an export records."""
    return read_settings(read_json(folder / RECORD) if (folder / RECORD).is_file() else {})


def locate_model(folder: Path, source: ModelSource) -> ModelFiles:
    """Return the files of a folder's model. The base model of an adapter may be downloaded."""
    is_adapter = (folder / ADAPTER_CONFIG).is_file()
    return ModelFiles(locate_base(folder, source).weights, folder) if is_adapter else ModelFiles(folder)


def locate_base(folder: Path, source: ModelSource) -> ModelFiles:
    """Return the model that an export was trained from, at the job's revision."""
    name = None
    revision = None
    if (folder / ADAPTER_CONFIG).is_file():
        config = read_adapter_config(folder)
        name = config.base_model_name_or_path
        revision = config.revision
    elif (folder / RECORD).is_file():
        base = read_json(folder / RECORD).get("base", {})
        name = base.get("name")
        revision = base.get("revision")
    if not name:
        raise ProgramError(Reason.of("generate_no_base", folder=folder))
    try:
        return ModelFiles(source.fetch(name, revision).folder)
    except ProgramError as error:
        raise ProgramError(Reason.of("generate_base_missing", why=error)) from error
