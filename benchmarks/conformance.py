"""False alarms and cost of the conformance check.

Correct programs train for two steps with `conformance: on`, each in the mode shown: the examples, one network with all
cases of the operator table, and unmodified MindCV and MindONE networks with random weights. A check that is skipped
counts as a miss. The time to the first step is the median of five alternating local runs of the GPT example.
"""

import sys
import tempfile
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

from benchmarks.report import Json, Report, create_parser, median
from service.settings import ROOT
from workers.common.local_spec import LocalFailed, ranks_of, read_spec
from workers.common.messages.reason import kinds_in
from workers.common.wire.reports import RankReport
from workers.host.forking import ForkServers
from workers.local import run_local, told
from workers.recipes import finetune

EXAMPLES = ROOT / "examples"
PROGRAMS = ROOT / "benchmarks" / "programs"
SERVERS = ForkServers(ROOT / ".artefacts" / "forks", timedelta(seconds=60))
SHORT = {"steps": 2, "epochs": None, "evaluate_every": 0}
ZOO = {
    "mindcv.resnet18": "graph",
    "mindcv.mobilenet_v2_035_96": "eager",
    "mindcv.efficientnet_b0": "eager",
    "mindcv.regnet_x_200mf": "blocks",
    "mindcv.squeezenet1_1": "blocks",
    "mindcv.convnext_tiny": "eager",
    "mindcv.PyramidVisionTransformerV2": "eager",
    "mindone.BertForMaskedLM": "eager",
    "mindone.LlamaForCausalLM": "blocks",
    "mindone.UNet2DModel": "eager",
}
AGREEMENT = {
    "all",
    "conformance_passed_pynative",
    "conformance_evaluation_agrees",
    "conformance_updates_agree",
    "conformance_data_agrees",
    "conformance_training_set",
    "conformance_evaluation_set",
}
"""The messages of a verdict without a warning or an omission."""
Case = tuple[str, Path, Json]
STARTS = 5


def list_examples() -> Iterator[Case]:
    """Yield the examples. Those of pretrained models use the tests' small checkpoints."""
    tiny = ROOT / "tests" / "numerics"
    for name in ("digits", "topics_gpt", "digits_mindcv", "gpt2_mindformers"):
        yield name, EXAMPLES / name, {}
    yield "topics_gpt, tensor=2", EXAMPLES / "topics_gpt", {"execution": "blocks", "layout": {"tensor": 2}}
    for name in ("bert", "resnet"):
        params = read_spec(EXAMPLES / name)["params"] | {"model": str(tiny / "classifiers" / name)}
        yield name, EXAMPLES / name, {"params": params}
    data = {
        "model": str(tiny / "finetune" / "qwen3"),
        "data": str(tiny / "finetune" / "tokens.jsonl"),
        "lora": 3,
        "length": 141,
    }
    yield "finetune, stages=2", finetune.FOLDER, {"params": data | {"validation": 0}, "layout": {"stages": 2}}


def list_operators() -> Iterator[Case]:
    """Yield the operator table in each mode."""
    return (("operator table", PROGRAMS / "operators", {"execution": mode}) for mode in ("graph", "blocks", "eager"))


def list_zoo() -> Iterator[Case]:
    """Yield the networks of the model zoos."""
    return ((name, PROGRAMS / "zoo", {"execution": mode, "params": {"model": name}}) for name, mode in ZOO.items())


def check(report: Report, case: Case) -> bool:
    """Train a program, and return whether its check passed."""
    name, code, changes = case
    spec = read_spec(code) | SHORT | changes | {"conformance": "on"}
    with tempfile.TemporaryDirectory() as scratch:
        try:
            [verdict] = run_local(spec, code, ranks_of(spec), Path(scratch), servers=SERVERS).result.conformance
        except LocalFailed as error:
            report.row(name, spec.get("execution", "graph"), f"failed: {told(error)}")
            return False
    is_plain = kinds_in(verdict.reason) <= AGREEMENT
    report.row(name, spec.get("execution", "graph"), "agrees" if is_plain else verdict.text)
    return verdict.outcome == "passed"


def time_run(conformance: str) -> tuple[float, float]:
    """Return the seconds from the launch of a rank to its first step, and to the end of a job of ten steps."""
    spec = read_spec(EXAMPLES / "topics_gpt") | SHORT | {"steps": 10, "conformance": conformance}
    stepped = []

    def note_step(report: RankReport) -> None:
        if report.step and not stepped:
            stepped.append(time.monotonic())

    with tempfile.TemporaryDirectory() as scratch:
        began = time.monotonic()
        run_local(spec, EXAMPLES / "topics_gpt", 1, Path(scratch), note_step, servers=SERVERS)
        return stepped[0] - began, time.monotonic() - began


def measure_cost(report: Report) -> None:
    """Compare runs with and without the check, after one that starts the fork server."""
    time_run("off")
    runs = [(time_run("on"), time_run("off")) for _ in range(STARTS)]
    first, whole = ([median([run[side][index] for run in runs]) for side in (0, 1)] for index in (0, 1))
    for name, (checked, unchecked) in (("first step", first), ("end of a job of ten steps", whole)):
        report.row(f"time to the {name}", "graph", f"{checked:.2f} s with the check, {unchecked:.2f} s without")
    report.goal("the first step comes at most 10 % later", first[0] / first[1], first[0] <= 1.1 * first[1])


def main() -> int:
    """Run the selected sections."""
    groups = {"examples": list_examples, "operators": list_operators, "zoo": list_zoo}
    parser = create_parser(__doc__)
    parser.add_argument("--only", choices=[*groups, "cost"], nargs="+", help="run only these sections")
    options = parser.parse_args()
    report = Report("conformance", ("program", "mode", "result"))
    for name in options.only or ("cost", *groups):
        if name == "cost":
            measure_cost(report)
            continue
        passed = [check(report, case) for case in groups[name]()]
        report.goal(f"every check passes: {name}", f"{sum(passed)} of {len(passed)}", all(passed))
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
