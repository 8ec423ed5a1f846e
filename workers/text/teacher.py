"""The teacher of a distillation job, and the checks that it fits the student. The dry run and the job both run them."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.data.cache import cached_folder
from workers.text.tokenizer import Tokenizer, read_eos_ids
from workers.weights.huggingface.adapter_config import read_adapter_config, read_json
from workers.weights.huggingface.extension import extend_model, fetch_parts
from workers.weights.pretrained.files import index_weights
from workers.weights.pretrained.hub import ModelSource, PretrainedModel
from workers.weights.pretrained.snapshots import ADAPTER_CONFIG
from workers.weights.pretrained.tying import are_equal, is_head_tied


@dataclass(frozen=True, slots=True)
class Teacher:
    """What the recipe gets. Each job bundles its recipe, so these members must keep their meaning."""

    model: PretrainedModel
    """It has an `extension` if the teacher is an adapter."""
    is_tied: bool
    stop_tokens: frozenset[int]
    notes: Sequence[Reason]


def fetch_teacher(
    source: ModelSource, name: str | Path, revision: str | None, *, weights: bool
) -> tuple[PretrainedModel, PretrainedModel | None]:
    """Return a model and None or, for a peft adapter, the base that it names and the adapter."""
    found = source.fetch(name, revision, weights=weights, accepts_adapter=True)
    if not (found.folder / ADAPTER_CONFIG).is_file():
        return found, None
    base = read_adapter_config(found.folder).base_model_name_or_path or ""
    return fetch_parts(source, base, None, found.folder, weights=weights)


def load_teacher(
    source: ModelSource, name: str | Path, revision: str | None, student: Path, *, has_config: bool, has_template: bool
) -> Teacher:
    """Download and check the teacher. The flags say whether the job overrides these parts of the student."""
    model, adapter = fetch_teacher(source, name, revision, weights=True)
    if adapter:
        model = extend_model(source, cached_folder, model.name, None, adapter.folder, ())
    notes = compare_tokenizers(student, model.folder, str(name), has_template=has_template)
    if not has_config and _has_equal_weights(student, model.folder):
        raise ProgramError(Reason.of("teacher_is_student", teacher=str(name)))
    is_tied = is_head_tied(model.folder, read_json(model.folder / "config.json"))
    return Teacher(model, is_tied, _list_stop_tokens(model.folder), notes)


def compare_tokenizers(student: Path, teacher: Path, name: str, *, has_template: bool) -> list[Reason]:
    """Return a note if the chat templates differ. Raises ProgramError unless each id means the same token in both."""
    tokenizers = Tokenizer(student), Tokenizer(teacher)
    ours, theirs = ({number: token for token, number in each.get_vocabulary().items()} for each in tokenizers)
    if different := ours.items() ^ theirs.items():
        number, _ = min(different)
        own, other = (
            repr(each[number]) if number in each else Reason.of("teacher_no_token") for each in (ours, theirs)
        )
        raise ProgramError(Reason.of("teacher_other_tokenizer", teacher=name, id=number, ours=own, theirs=other))
    has_other_template = tokenizers[1].templates and tokenizers[1].templates != tokenizers[0].templates
    return [Reason.of("teacher_other_template", teacher=name)] if has_other_template and not has_template else []


def _list_stop_tokens(folder: Path) -> frozenset[int]:
    tokenizer = Tokenizer(folder)
    eos = tokenizer.find_id(tokenizer.special_tokens.get("eos_token", ""))
    return frozenset(read_eos_ids(folder) | (set() if eos is None else {eos}))


def _has_equal_weights(student: Path, teacher: Path) -> bool:
    """Compare the smallest tensors first. The first difference ends the reading."""
    ours = index_weights([student])
    theirs = index_weights([teacher])
    names = sorted(ours, key=lambda name: ours[name].extents[0][1])
    return ours.keys() == theirs.keys() and all(
        ours[name] == theirs[name] or not ours[name].shape or are_equal(ours[name], theirs[name]) for name in names
    )
