"""Bitwise reproducibility across layouts, for the program of docs/guides/parallelism.md in real processes."""

from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tests.numerics.layouts import layout_page
from tests.numerics.training.test_regroup import SPEC, crew, like
from tests.support.fork_servers import SERVERS
from tests.support.messages import pattern
from tests.support.ranks.runs import SPREAD, WRAPPED
from workers.common.local_spec import LocalFailed, read_spec
from workers.common.wire.reports import Result
from workers.local import LocalResult, run_local

pytestmark = [pytest.mark.mindspore]
SHORT = {"epochs": None, "steps": 10}
"""Less than an epoch, whose partial last batch needs another compilation and is tested elsewhere."""


@pytest.fixture(scope="module")
def code(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return layout_page.save(tmp_path_factory.mktemp("spread"), is_even=True)


@cache
def alone(code: Path) -> Result:
    return spread(code, 1, code.parent / "alone")


def spread(code: Path, ranks: int, scratch: Path, *, wrap: dict[str, Any] | None = None, **layout: Any) -> Result:
    """Train in a layout. `wrap` modifies the rank process first (see tests/programs/wrapped)."""
    return trained(code, ranks, scratch, wrap, layout=layout).result


def trained(code: Path, ranks: int, scratch: Path, wrap: dict[str, Any] | None = None, **changes: Any) -> LocalResult:
    fields: dict[str, Any] = read_spec(code) | SHORT | {"layout": {}} | changes
    if wrap is not None:
        fields["params"] = {"path": str(code / "program.py")} | wrap
    return run_local(fields, code if wrap is None else WRAPPED, ranks, scratch, servers=SERVERS)


def full(*values: Any) -> Any:
    """Mark a case as endurance-only."""
    return pytest.param(*values, marks=pytest.mark.endurance)


@pytest.mark.parametrize(
    ("ranks", "layout"),
    [
        (4, {"tensor": 2, "stages": 2, "speeds": "1-3-2-1"}),
        full(4, {"tensor": 2, "stages": 2}),
        full(3, {"tensor": 3}),
        full(2, {"tensor": 2}),
        full(4, {"tensor": 4}),
        full(2, {"stages": 2}),
        full(3, {"stages": 3}),
        full(4, {"stages": 2, "schedule": "gpipe"}),
        full(2, {"stages": 2, "schedule": "interleaved"}),
        full(4, {"tensor": 2, "optimizer": 2}),
        full(2, {"optimizer": 2}),
        full(8, {"tensor": 2, "stages": 2, "optimizer": 2}),
        full(4, {"tensor": 2}),
        full(8, {"tensor": 2, "stages": 2}),
    ],
    ids=str,
)
def test_every_layout_gives_the_same_weights(code: Path, ranks: int, layout: dict[str, Any], tmp_path: Path) -> None:
    assert like(spread(code, ranks, tmp_path, **layout), alone(code))


@pytest.mark.endurance
def test_copied_transfer_mode_gives_the_same_weights(
    code: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As on accelerators, host arrays do not alias the parameters. Covers pipeline stages and optimizer sharding."""
    before = alone(code)
    monkeypatch.setenv("MUSTER_TRANSFER_MODE", "copied")
    assert like(spread(code, 4, tmp_path, stages=2, optimizer=2), before)


@pytest.mark.endurance
def test_hierarchical_all_reduce_gives_the_same_weights(
    code: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("workers.numerics.grid.MAX_MESH", 1)
    assert like(spread(code, 8, tmp_path, tensor=2, stages=2), alone(code))


@pytest.mark.endurance
@pytest.mark.parametrize(
    ("changes", "is_same"),
    [
        ({"recompute": "all"}, True),
        ({"recompute": ["1"]}, True),
        ({"precision": {"compute": "fp16"}}, False),
        ({"compress": {"activations": "fp16"}}, False),
        ({"compress": {"gradients": "bf16"}}, False),
    ],
    ids=str,
)
def test_mixed_precision_results_are_independent_of_the_layout(
    code: Path, changes: dict[str, Any], is_same: bool, tmp_path: Path
) -> None:
    """Activation recomputation does not change the results either."""
    one = trained(code, 1, tmp_path / "one", **changes).result
    four = trained(code, 4, tmp_path / "four", layout={"tensor": 2, "stages": 2}, **changes).result
    assert like(four, one)
    assert (one.weights_sha256 == alone(code).weights_sha256) == is_same


@pytest.mark.endurance
def test_a_step_that_overflows_is_skipped_by_all(code: Path, tmp_path: Path) -> None:
    """The loss scale halves until the gradients fit in fp16, and then stays constant."""
    wrap = {"first_scale": 2.0**18}
    precision = {"compute": "fp16"}
    one = trained(code, 1, tmp_path / "one", wrap, precision=precision)
    scales = [record.value for record in one.records if record.name == "loss_scale"]
    assert len(scales) == one.result.steps, "a skipped step is a step"
    assert scales[0] == 2.0**17
    assert scales[-1] == scales[-2] > 1
    four = trained(code, 4, tmp_path / "four", wrap, precision=precision, layout={"tensor": 2, "stages": 2})
    assert like(four.result, one.result)


@pytest.fixture(scope="module")
def small_alone(tmp_path_factory: pytest.TempPathFactory) -> Result:
    """The baseline of a smaller program, for tests that do not concern the guide. Its ranks start much faster."""
    return spread(SPREAD, 1, tmp_path_factory.mktemp("small"))


@pytest.fixture(scope="module")
def small_alone_in_blocks(tmp_path_factory: pytest.TempPathFactory) -> Result:
    return trained(SPREAD, 1, tmp_path_factory.mktemp("blocks"), execution="blocks").result


@pytest.mark.parametrize(
    ("execution", "ranks", "layout"),
    [
        ("graph", 3, {}),
        ("graph", 4, {"tensor": 2, "optimizer": 2}),
        ("graph", 3, {"stages": 3}),
        ("blocks", 4, {"tensor": 2, "optimizer": 2}),
        ("blocks", 4, {"stages": 2, "weights": 2}),
    ],
    ids=["data", "tensor and ZeRO-1", "pipeline", "tensor and ZeRO-1 in blocks", "pipeline and ZeRO-3 in blocks"],
)
def test_each_kind_of_parallelism_gives_the_weights_of_one_rank(request, execution, ranks, layout, tmp_path):
    """test_sharded_recipe.py has expert parallelism."""
    expected = request.getfixturevalue("small_alone" if execution == "graph" else "small_alone_in_blocks")
    assert like(trained(SPREAD, ranks, tmp_path, execution=execution, layout=layout).result, expected)


@pytest.mark.parametrize("wrap", [{"chained": True}, full({"shift_dropout": True})], ids=str)
def test_changed_summation_order_or_rng_changes_the_weights(
    small_alone: Result, wrap: dict[str, Any], tmp_path: Path
) -> None:
    assert spread(SPREAD, 1, tmp_path, wrap=wrap).weights_sha256 != small_alone.weights_sha256


def test_partially_applied_step_is_completed_by_all_ranks(small_alone: Result, tmp_path: Path) -> None:
    """The second rank, which is the sole holder of its partitions, aborts before it applies a step."""
    wrap = {"aborts": [["APPLY", 4]], "only": "rank-1"}
    assert like(spread(SPREAD, 2, tmp_path, wrap=wrap, tensor=2), small_alone)


def test_missing_zero1_weight_shards_are_resent(small_alone: Result, tmp_path: Path) -> None:
    """Each rank updates and sends its shard. The second rank aborts before it receives the other shard."""
    wrap = {"unshared": 4, "only": "rank-1"}
    assert like(spread(SPREAD, 2, tmp_path, wrap=wrap, optimizer=2), small_alone)


@pytest.mark.endurance
def test_intact_replica_continues_and_restores_the_other(code: Path, tmp_path: Path) -> None:
    fields = read_spec(code) | SHORT | {"layout": {"stages": 2}, "pace_ms": 20, "steps": 40}
    del fields["ranks"]
    with crew(tmp_path / "lost", 4, 1, code, **fields) as made:
        made.until(5)
        made.kill(2)
        made.parked([0, 1, 3])
        before = made.committed()
        made.go([0, 1])
        assert made.committed() >= before, "no committed step is redone"
        made.until(before + 3)
        made.go([0, 1, made.add(), 3])
        ended = made.result()
    fields |= {"layout": {}, "pace_ms": 0}
    assert like(ended, run_local(SPEC | fields, code, 1, tmp_path / "alone", servers=SERVERS).result)


TIED = """
class Tied(nn.Cell):
    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def construct(self, x):
        return x + self.inner(x)


def build(ctx):
    digits, same = load_digits(), nn.Dense(WIDTH, WIDTH)
    return ctx.Program(network=nn.SequentialCell(nn.Dense(64, WIDTH), Tied(same), Tied(same), nn.Dense(WIDTH, 10)),
        loss=nn.CrossEntropyLoss(), optimizer=lambda parameters: nn.Adam(parameters, 0.002),
        dataset=((digits.data / 16).astype("float32"), digits.target.astype("int32")))
"""


@pytest.mark.endurance
def test_weights_tied_across_stages_are_refused(code: Path, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text((code / "program.py").read_text() + TIED)
    (tmp_path / "job.yaml").write_text((code / "job.yaml").read_text())
    with pytest.raises(LocalFailed, match=pattern("refused_tied")):
        spread(tmp_path, 4, tmp_path / "run", stages=4)


@pytest.mark.endurance
def test_unpartitionable_network_is_refused_with_a_remedy(code: Path, tmp_path: Path) -> None:
    with pytest.raises(LocalFailed, match=pattern("refused_few_cells", stages=5, learning=4)):
        spread(code, 5, tmp_path, stages=5)


ADJACENT_MATMULS = """
def build(ctx):
    digits = load_digits()
    network = nn.SequentialCell(nn.Dense(64, 19), nn.Dense(19, 13, has_bias=False), nn.Dense(13, 10))
    dataset = (digits.data[:128] / 16).astype("float32"), digits.target[:128].astype("int32")
    return ctx.Program(network, lambda parameters: nn.SGD(parameters, 0.1), dataset, nn.CrossEntropyLoss())
"""


@pytest.mark.endurance
@pytest.mark.parametrize(("compute", "activations"), [("fp16", "fp32"), ("fp16", "fp16"), ("fp32", "fp16")])
def test_stage_boundary_between_fp16_matmuls_keeps_the_weights(code, compute, activations, tmp_path):
    (tmp_path / "program.py").write_text((code / "program.py").read_text() + ADJACENT_MATMULS)
    (tmp_path / "job.yaml").write_text((code / "job.yaml").read_text())
    changes = {"precision": {"compute": compute}, "compress": {"activations": "fp16"} if activations == "fp16" else {}}
    one = trained(tmp_path, 1, tmp_path / "one", **changes).result
    assert like(trained(tmp_path, 3, tmp_path / "three", layout={"stages": 3}, **changes).result, one)
