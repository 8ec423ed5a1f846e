"""The cost of fingerprints and audits, and what audits, `muster verify` and `muster diff` find.

Costs are measured on two ranks, and include the check for non-finite gradients. The MLP alternates between steps with
and without fingerprints. For SmolLM2, at the batch size of the `llm` benchmark, that difference would be below the
noise, so the hashing itself is timed. An audit's cost is the time that it adds to its step.

Faults are injected into a small network on a real service. Audited jobs have three replicas. A single flip hits a
random mantissa bit; if a sum rounds it away, the job is correct, and the trial is drawn again. The corrupt record is a
chat whose answer consists of random tokens, in a LoRA fine-tune with the default spike thresholds.
"""

import json
import random
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from typing import Any

from tokenizers import Tokenizer

from benchmarks import fault_trials
from benchmarks.finetuning.throughput import BATCH, MICRO_BATCH
from benchmarks.finetuning.workload import PROGRAM, Workload, create_model_parser, prepare_workload
from benchmarks.report import Json, Report, median
from benchmarks.service import MLP, running
from workers.local import run_local
from workers.numerics.sampling import Sampling

WRAPPER = MLP.with_name("fingerprints")
MAX_AUDIT_COST = 1.5


def time_steps(folder: Path, spec: Json, *, alternates: bool = False, **changes: Any) -> dict[str, Json]:
    """Return the median costs of the steps with fingerprints `on` and `off`, and of those `audited`."""
    with tempfile.TemporaryDirectory() as scratch:
        log = Path(scratch, "steps.jsonl")
        rows = defaultdict(list)
        params = spec.get("params", {}) | {"folder": str(folder), "log": str(log), "alternates": alternates}
        fixed = {"program": "program:build", "conformance": "off", "checkpoint": {"every_seconds": 0}}
        run_local(spec | changes | fixed | {"params": params}, WRAPPER, 2, Path(scratch))
        for row in map(json.loads, log.read_text().splitlines()[1:]):
            rows[row.pop("kind")].append(row)
    return {kind: {key: median([row[key] for row in found]) for key in found[0]} for kind, found in rows.items()}


def report_costs(report: Report, name: str, steps: dict[str, Json], percent: float, limit: int) -> None:
    """Record the goals of one model."""
    audit = steps["audited"]["seconds"] / steps["on"]["seconds"] - 1
    report.row(f"{name}: step, s", steps["on"]["seconds"])
    report.goal(f"{name}: fingerprints cost at most {limit}% of a step", percent, percent <= limit)
    report.goal(f"{name}: audits cost at most {MAX_AUDIT_COST} × their fraction", audit, audit <= MAX_AUDIT_COST)


def measure_mlp(report: Report) -> None:
    """Measure the MLP of the `step` benchmark."""
    spec = {"shards": 2, "shard_batch": 32}
    steps = time_steps(MLP, spec, alternates=True, steps=1000)
    percent = 100 * (steps["on"]["seconds"] / steps["off"]["seconds"] - 1)
    report_costs(report, "MLP", time_steps(MLP, spec, steps=100, audit=0.25), percent, 3)
    steps = time_steps(MLP, spec, alternates=True, steps=13, environment={"MUSTER_ROAD": "copied"})
    added = steps["on"]["bytes"] - steps["off"]["bytes"]
    report.goal("fingerprints add no host-device bytes to a step", added, added == 0 < steps["off"]["bytes"])


def measure_llm(workload: Workload, report: Report) -> None:
    """Measure SmolLM2. Every second step is audited."""
    steps = time_steps(PROGRAM, workload.build_spec(BATCH, MICRO_BATCH), steps=6, audit=0.5)
    report_costs(report, "SmolLM2", steps, 100 * steps["on"]["hashing"] / steps["on"]["seconds"], 1)


def find_corrupt_record(workload: Workload, report: Report) -> None:
    """Fine-tune on the sample chats, of which one in step 14 is corrupt."""
    chats = [*map(json.loads, (PROGRAM / "chats.jsonl").read_text().splitlines())]
    index = int(Sampling(len(chats), 2, 2, 0).ids(13, 1)[0])
    tokenizer = workload.model / "tokenizer.json"
    noise = Tokenizer.from_file(str(tokenizer)).decode(random.Random(0).sample(range(1000, 40_000), 160))
    chats[index]["messages"][-1]["content"] = noise
    (data := workload.scratch / "corrupt.jsonl").write_text("".join(json.dumps(chat) + "\n" for chat in chats))
    params = {"model": str(workload.model), "data": str(data), "lora": 8, "validation": 0, "length": 256}
    spec = {"execution": "blocks", "seed": 0, "shards": 2, "shard_batch": 2, "steps": 15, "conformance": "off"}
    with running(2) as service:
        service.finish(job := service.submit(PROGRAM, params=params, ranks={"initial": 2}, on_anomaly="skip", **spec))
        events = [row["text"] for row in service.client.rows(job, "events") if row["kind"] == "ANOMALY"]
        losses = [row["value"] for row in service.client.rows(job, "metrics", name="loss")]
    report.row(
        "SmolLM2: highest loss before the corrupt record, and with it", f"{max(losses[:13]):.3}, {losses[13]:.3}"
    )
    found = "; ".join(events).replace(f"{workload.scratch}/", "")
    is_named = len(events) == 1 and f"corrupt.jsonl, line {index + 1})" in found
    report.goal(f"SmolLM2: one event names the corrupt record in line {index + 1}", found, is_named)


MODEL_SECTIONS = {"llm": measure_llm, "record": find_corrupt_record}
SECTIONS = "mlp", *MODEL_SECTIONS, *fault_trials.SECTIONS


def main() -> int:
    """Run the selected sections."""
    parser = create_model_parser(__doc__)
    parser.add_argument("--only", choices=SECTIONS, nargs="+", default=SECTIONS, help="run only these sections")
    options = parser.parse_args()
    report = Report("diagnosis", ("measurement", "result"))
    if "mlp" in options.only:
        measure_mlp(report)
    if measures := [section for name, section in MODEL_SECTIONS.items() if name in options.only]:
        with prepare_workload(options) as workload:
            for measure in measures:
                measure(workload, report)
    if trials := [section for name, section in fault_trials.SECTIONS.items() if name in options.only]:
        with running(12) as service:
            for run in trials:
                run(service, report)
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
