"""Output and input validation of `muster plan`."""

import json
from pathlib import Path

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from tests.support.fakes.world import SURVEY


def planned(*argv: str) -> tuple[int, str]:
    """Return the exit code and what was written."""
    ended = CliRunner().invoke(app, ["plan", *argv])
    return ended.exit_code, " ".join(ended.output.split())


@pytest.fixture
def measured(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace profiling with a fixed cost profile."""
    monkeypatch.setattr("api.cli.full.on_cpus._profile_program", lambda folder, changes, cores: SURVEY)


@pytest.mark.usefixtures("measured")
def test_long_table_reports_omitted_rows(tmp_path: Path) -> None:
    code, shown = planned(str(tmp_path), "--ranks", "12")
    _, all_ = planned(str(tmp_path), "--ranks", "12", "--json")
    assert code == 0
    assert f"20 of {len(json.loads(all_))} layouts; --json lists all" in shown


@pytest.mark.usefixtures("measured")
def test_oversized_layout_shows_the_excess_and_a_memory_breakdown(tmp_path: Path) -> None:
    _, all_ = planned(str(tmp_path), "--ranks", "1", "--memory", "300MiB", "--json")
    (only,) = json.loads(all_)
    assert sum(only["needs"].values()) == only["memory"]
    _, shown = planned(str(tmp_path), "--ranks", "1", "--memory", "300MiB")
    assert f"{-(-only['memory'] // 2**20) - 300} MiB over" in shown
    assert f"weights {only['needs']['weights'] >> 20}, gradients" in shown


@pytest.mark.usefixtures("measured")
def test_more_replicas_than_micro_batches_are_refused(tmp_path: Path) -> None:
    assert planned(str(tmp_path), "--ranks", "997") == (
        3,
        "error: no layout on 997 ranks gives each replica a micro-batch; raise shards or lower --ranks",
    )


@pytest.mark.parametrize(
    ("argv", "problem"),
    [
        ("--memory 40", "--memory is '40': write a size with its unit: 2GB, 500MiB"),
        ("--memory much", "--memory is 'much': write a size with its unit"),
        ("--set layout.tensor=2", "--set layout.tensor=2 has no effect, because all layouts are listed"),
        ("--batch 512", "--batch has no effect without --device"),
        ("--speeds 2-1", "--speeds has 2 numbers; give one for each of the 4 ranks"),
        ("--speeds 2,1", "--speeds is '2,1': must be one positive integer per rank"),
        ("--cores 4 --device A100", "--cores has no effect with --device"),
    ],
)
def test_invalid_options_are_refused_before_profiling(argv: str, problem: str, tmp_path: Path) -> None:
    code, shown = planned(str(tmp_path), "--ranks", "4", *argv.split())
    assert code == 3
    assert problem in shown


def test_a_misspelt_field_of_a_config_is_refused(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text('{"n_layer": 12, "n_embd": 768, "n_head": 12}')
    code, shown = planned(str(tmp_path / "config.json"), "--ranks", "4", "--device", "A100", "--set", "n_layr=6")
    assert (code, "did you mean n_layer? the config has n_embd, n_head, n_layer" in shown) == (3, True)


def test_job_is_planned_from_its_cost_profile() -> None:
    code, shown = planned("a1b2c3d4e5", "--ranks", "4", "--set", "shards=8")
    assert (code, "--set has no effect for a job" in shown) == (3, True)


def test_length_is_suggested_if_the_maximum_does_not_fit(tmp_path: Path) -> None:
    config = {"model_type": "qwen3", "hidden_size": 1024, "num_hidden_layers": 2, "num_attention_heads": 32}
    config |= {"vocab_size": 151936, "intermediate_size": 3072, "max_position_embeddings": 262144}
    (tmp_path / "config.json").write_text(json.dumps(config))
    arguments = str(tmp_path), "--device", "A100", "--ranks", "1"
    assert "set --length" in planned(*arguments)[1]
    assert "set --length" not in planned(*arguments, "--length", "262144")[1]
