"""Layer selection and bitwise reproducibility of `ctx.slice` on third-party network styles."""

from pathlib import Path

import pytest

from service.settings import ROOT
from tests.support.messages import has_code, pattern
from tests.support.ranks.runs import train
from workers.common.local_spec import LocalFailed
from workers.local import LocalResult

pytestmark = [pytest.mark.mindspore]
FOREIGN = ROOT / "tests" / "programs" / "foreign"


def made(kind: str, ranks: int, scratch: Path, parts: int = 2, steps: int = 3) -> LocalResult:
    params = {"kind": kind, "parts": parts}
    layout = {"tensor": ranks}
    return train(FOREIGN, ranks, scratch, params=params, layout=layout, steps=steps)


def losses(ended: LocalResult) -> list[float]:
    return [record.value for record in ended.records if record.name == "loss"]


@pytest.mark.parametrize(
    ("kind", "layers", "whole"),
    [
        ("vit", 8, "'head'"),  # the first and last layer of each attention, and of each feed-forward part
        ("mindcv", 8, "'head'"),
        ("bert", 15, "'positions'"),  # 6 per block, the embedding, and the two layers after the blocks
        ("gpt", 8, "'wpe', 'wte'"),  # the embedding is tied to the output head
    ],
)
@pytest.mark.endurance
def test_only_partitionable_layers_are_sliced(kind: str, layers: int, whole: str, tmp_path: Path) -> None:
    one = made(kind, 1, tmp_path / "one")
    sliced = pattern("sliced_layers", count=layers, parts=2)
    assert any(has_code(note, "unsliced_layers", sliced=sliced, layers=f"{whole}$") for note in one.reports[0].notes)
    assert not any(has_code(note, "heard_note_replicated_slices") for note in one.reports[0].notes)
    two = made(kind, 2, tmp_path / "two")
    assert two.result.weights_sha256 == one.result.weights_sha256


@pytest.mark.endurance
def test_slicing_keeps_initial_weights_and_allows_uneven_partitions(tmp_path: Path) -> None:
    whole = made("gpt", 1, tmp_path / "whole", parts=0)
    one = made("gpt", 1, tmp_path / "one", parts=4)
    assert losses(one) == pytest.approx(losses(whole), rel=1e-4), "only rounding differs"
    assert made("gpt", 3, tmp_path / "three", parts=4).result.weights_sha256 == one.result.weights_sha256


@pytest.mark.endurance
def test_more_ranks_than_parts_are_refused(tmp_path: Path) -> None:
    with pytest.raises(LocalFailed, match=pattern("refused_slices", parts=2, ranks=3)):
        made("vit", 3, tmp_path)
