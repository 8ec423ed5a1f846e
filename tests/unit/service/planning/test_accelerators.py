"""The accelerator cost model, compared with published results for large models."""

import json
from dataclasses import asdict, replace
from pathlib import Path
from statistics import mean

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from benchmarks.studies.planner.papers import peaks, recomputed, rows, steps
from benchmarks.studies.planner.vtrain import GPT3, errors, fitted, on_a100, read
from service.planning.accelerators import step_seconds
from service.planning.configs import parse_config
from service.planning.devices import devices
from service.planning.parallel_config import STATE, ParallelConfig, StageAssignment, count_parameters, memory, needs
from service.planning.plan import REACHED, USABLE_MEMORY_SHARE, plans, stages_of
from service.planning.transformer import Transformer

CONFIG = {"model_type": "gpt2", "n_layer": 96, "n_embd": 12288, "n_head": 96, "vocab_size": 51200, "n_positions": 2048}
GPT2 = {"model_type": "gpt2", "n_layer": 12, "n_embd": 768, "n_head": 12, "vocab_size": 50257, "n_positions": 1024}
LLAMA = {
    "hidden_act": "silu",
    "hidden_size": 4096,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "rms_norm_eps": 1e-5,
    "tie_word_embeddings": False,
    "model_type": "llama",
}
LLAMA2 = LLAMA | {"intermediate_size": 11008, "max_position_embeddings": 4096, "vocab_size": 32000}
LLAMA3 = LLAMA | {
    "intermediate_size": 14336,
    "max_position_embeddings": 8192,
    "vocab_size": 128256,
    "num_key_value_heads": 8,
}
MINE = "flops: 500e12\nmemory: 96e9\nbandwidth: 2e12\nnear: 200e9\neach: 16\n"
GIB = 1 << 30


@pytest.mark.parametrize(
    ("config", "published"), [(GPT2, 124_439_808), (LLAMA2, 6_738_415_616), (LLAMA3, 8_030_261_248)]
)
def test_parameter_counts_match_published_values(config: dict[str, object], published: int) -> None:
    assert parse_config(config).model.weights == published


def test_gpt3_has_700_gigabytes_of_weights_in_single_precision_and_350_in_half() -> None:
    """175 billion parameters: Brown et al., Language Models are Few-Shot Learners, arXiv 2005.14165, table 2.1."""
    model = parse_config(CONFIG | {"vocab_size": 50257}).model
    half = needs(model, ParallelConfig(1, 1, 1, 1, 1), StageAssignment.even(model, 1, "none")).weights
    assert (4 * model.weights / 1e9, half / 1e9) == (pytest.approx(700, rel=0.005), pytest.approx(350, rel=0.005))


@pytest.mark.parametrize("name", ["single", "multi"])
def test_step_times_are_within_eight_percent_of_measurements(name: str) -> None:
    assert mean(abs(factor - 1) for factor in errors(read(name), REACHED)) <= 0.08


@pytest.mark.endurance
def test_the_planner_uses_the_coefficients_that_fit_one_node() -> None:
    assert asdict(REACHED) == pytest.approx(asdict(fitted(read("single"))), rel=0.02)


@pytest.mark.parametrize(
    ("layers", "hidden", "tensor", "stages", "published"),
    [(48, 6144, 8, 1, 45.56), (96, 12288, 8, 8, 45.56), (105, 20480, 8, 35, 31.64), (128, 25600, 8, 64, 32.96)],
)
def test_weight_and_optimizer_memory_match_published_values(
    layers: int, hidden: int, tensor: int, stages: int, published: float
) -> None:
    """Korthikanti et al., Reducing Activation Recomputation in Large Transformer Models, arXiv 2205.05198, figure 1."""
    model = Transformer(layers, hidden, 64, 0, 2048)
    found = STATE * count_parameters(model, ParallelConfig(tensor, stages, 1, 1, 1), 0, layers // stages) / GIB
    assert found == pytest.approx(published, rel=0.05)


@pytest.mark.parametrize(("tables", "limit"), [(steps(on_a100()), 0.08), (peaks(), 0.05)])
def test_published_results_are_reproduced(tables: dict[str, list[float]], limit: float) -> None:
    assert len(tables) > 1
    for name, factors in tables.items():
        assert mean(abs(factor - 1) for factor in factors) <= limit, name


@pytest.mark.slow
def test_oversized_model_does_not_fit() -> None:
    assert plans(GPT3, on_a100(), 512, 1536)[0].fits
    assert not any(plan.fits for plan in plans(GPT3, on_a100(), 8, 8)), "its weights alone have 350 GB"


@pytest.mark.parametrize("row", rows("recomputation"), ids=lambda row: str(row["hidden"]))
def test_layouts_published_as_too_large_do_not_fit(row: dict[str, float]) -> None:
    assert row["state"] + row["kept_none"] > 80
    assert memory(*recomputed(row, "none")) > USABLE_MEMORY_SHARE * on_a100().device.memory


def test_the_layout_chosen_for_gpt3_is_among_the_best_measured() -> None:
    times = {(of.tensor, of.stages, of.samples): seconds for model, of, seconds in read("multi") if model == GPT3}
    planned = [plan.parallel for plan in plans(GPT3, on_a100(), 512, 1536, ways=("full",)) if plan.fits]
    measured = [key for of in planned if (key := (of.tensor, of.stages, of.samples)) in times]
    assert times[measured[0]] <= 1.03 * min(times.values())


def test_step_time_matches_the_stage_times() -> None:
    of = ParallelConfig(8, 16, 4, 2, 192, sequence=True)
    for runs in (1, 3):
        stages = stages_of(GPT3, of, on_a100(), ("selective",), runs)
        assignment = StageAssignment.even(GPT3, of.stages, "selective", runs)
        assert stages.step(stages.deal(assignment.layers)) == pytest.approx(
            step_seconds(GPT3, of, assignment, on_a100())
        )


@pytest.mark.slow
def test_stage_recomputes_only_if_memory_requires_it() -> None:
    """Earlier stages keep more micro-batches in flight than later ones."""
    plan = next(plan for plan in plans(GPT3, on_a100(), 512, 1536) if len(set(plan.assignment.recompute)) > 1)
    needed = [("none", "selective", "full").index(each) for each in plan.assignment.recompute]
    assert needed == sorted(needed, reverse=True)


def test_an_npu_recomputes_when_its_workspace_would_not_fit() -> None:
    model = Transformer(layers=4, hidden=1024, heads=8, words=100, length=4096, flash=True)
    needed = memory(model, ParallelConfig(1, 1, 1, 1, 1), StageAssignment.even(model, 1, "none"))
    found = {}
    for name in "A100", "910B":
        device = replace(devices()[name], memory=(needed + 100e6) / USABLE_MEMORY_SHARE)
        [plan] = plans(model, replace(on_a100(), device=device), 1, 1, ways=("none", "full"))
        found[name] = (
            plan.fits,
            plan.assignment.recompute,
            plan.needs.total - memory(model, plan.parallel, plan.assignment),
        )
    workspace = pytest.approx(211e6, rel=0.01)
    assert found == {"A100": (True, ("none",), 0), "910B": (True, ("full",), workspace)}


def run_plan(tmp_path: Path, config: object, *argv: str) -> tuple[int, str]:
    path = tmp_path / "config.json"
    path.write_text(json.dumps(config))
    ended = CliRunner().invoke(app, ["plan", str(path), "--ranks", "64", *argv])
    return ended.exit_code, ended.stdout if "--json" in argv else ended.output


@pytest.mark.slow
def test_plan_reads_hub_configs(tmp_path: Path) -> None:
    code, text = run_plan(tmp_path, CONFIG, "--device", "H200", "--json")
    assert (code, json.loads(text)[0]["fits"]) == (0, True)


@pytest.mark.parametrize(
    ("config", "device", "text"),
    [
        (CONFIG, "A1", "--device is 'A1'; choose from A100, H100, H200"),
        ([], "A100", "is not a JSON object"),
        ({"hidden_size": 8}, "A100 --approximate", "num_hidden_layers is missing"),
        (LLAMA3 | {"num_local_experts": 8}, "A100", "has num_local_experts"),
        (CONFIG, "A100 --search random", "--search is 'random'; choose from dynamic, exhaustive, greedy, genetic"),
        (CONFIG, "A100 --recompute some", "--recompute is 'some'; choose from none, selective, full"),
        (CONFIG, "none.yaml", "none.yaml: No such file"),
    ],
)
def test_unsupported_input_is_reported(config: object, device: str, text: str, tmp_path: Path) -> None:
    code, output = run_plan(tmp_path, config, "--device", *device.split())
    assert code == 3
    assert text in " ".join(output.split())


@pytest.mark.slow
def test_flash_attention_fits_longer_sequences(tmp_path: Path) -> None:
    usual, flash = (
        json.loads(run_plan(tmp_path, LLAMA3, "--device", "A100", "--recompute", "none", "--json", *more)[1])[0]
        for more in ((), ("--flash",))
    )
    assert flash["seconds"] < usual["seconds"]


def test_custom_device_is_read_from_a_file(tmp_path: Path) -> None:
    mine = tmp_path / "mine.yaml"
    mine.write_text(MINE)
    code, output = run_plan(tmp_path, LLAMA3, "--device", str(mine), "--json")
    assert (code, json.loads(output)[0]["fits"]) == (0, True)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (MINE.replace("near", "far"), "must have the fields flops, memory, bandwidth, near, each"),
        (MINE.replace("96e9", "96GB"), "has memory: '96GB', which must be a number above 0, without a unit"),
        (MINE.replace("16", "0.5"), "has each: 0.5, which must be an integer above 0"),
        (MINE + "mesh: 3", "has mesh: 3, which must be true or false"),
        ("[", "is neither YAML nor JSON"),
    ],
)
def test_invalid_device_file_is_reported(text: str, problem: str, tmp_path: Path) -> None:
    mine = tmp_path / "mine.yaml"
    mine.write_text(text)
    code, output = run_plan(tmp_path, CONFIG, "--device", str(mine))
    assert code == 3
    assert problem in " ".join(output.split())


def test_mesh_subset_has_lower_bandwidth() -> None:
    """Each pair has a link of its own."""
    meshed, switched = (replace(on_a100(), device=devices()[name]) for name in ("910B", "A100"))
    assert meshed.link(2, 1) == pytest.approx(meshed.link(8, 1) / 7)
    assert switched.link(2, 1) == switched.link(8, 1)
