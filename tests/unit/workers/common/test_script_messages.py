"""No message that an elastic job can reach names `ctx`, a part of a program, or a field that scripts may not set."""

import re
from string import Formatter
from threading import Event

import pytest

from service.settings import ROOT
from workers.common.messages import reason
from workers.common.messages.reason import MESSAGES, SCRIPT_SUFFIX, Reason, kind_of, reword_for_script
from workers.common.spec.model import ELASTIC_FIELDS, PROGRAM_ONLY_FIELDS, SCRIPT_ARGUMENT_FIELDS

FIELDS = {*PROGRAM_ONLY_FIELDS, *SCRIPT_ARGUMENT_FIELDS, "global_batch_size", "micro_batch_size"} - {*ELASTIC_FIELDS}
WORDS = "|".join(name for name in FIELDS if "_" not in name)
"""These fields are also ordinary words, so they count only in the syntax of a job spec."""
PROGRAM_TERMS = re.compile(
    r"\b(ctx|Program|on_gradients|extra_state|collate|clip_norm|ema_decay)\b|buffers=|use layout|`build`|transform\("
    rf"|\b({'|'.join(name for name in FIELDS if '_' in name)})\b"
    rf"|\b({WORDS})\.[a-z{{]|`({WORDS})[`:]|\b(execution|recompute|shuffle): [a-z]",
    re.ASCII,
)
PROGRAM_MODULES = (
    *(
        "api/",
        "service/admission/",
        "workers/common/spec/",
        "workers/common/jobfolder/",
    ),  # replies to a submitted field
    *("workers/program.py", "workers/recipes/", "workers/tokens/", "workers/weights/", "workers/compute/operators/"),
    *(
        f"workers/compute/loading/{name}"
        for name in ("building", "context", "export_checks", "pretrained", "rewriting")
    ),
    *(f"workers/compute/optimizers/{name}" for name in ("adamw", "averaging")),
    "workers/numerics/averaging",
    *(f"workers/numerics/policies/{name}" for name in ("early_stopping", "expert_load", "lr_", "reward_")),
    *("workers/rank/features/rolling_out", "workers/data/mixture", "workers/data/stream", "workers/data/column_order"),
    # A program's evaluation
    *("workers/compute/engine/evaluation", "workers/compute/engine/host_metrics", "workers/data/evaluation"),
    # Model parallelism, and planning it
    *("workers/compute/tensor_parallel/", "workers/collectives/tensor_parallel", "workers/numerics/placement"),
    *(f"workers/compute/blocks/{name}" for name in ("boundaries", "construction", "dependencies", "executor")),
    *(f"workers/compute/blocks/{name}" for name in ("partitions", "sharded", "structure", "tracing")),
    *("workers/compute/graph/construction", "workers/compute/graph/partition", "workers/compute/cells/chain"),
    *("workers/compute/internals/deferral", "workers/compute/optimizers/search", "workers/common/profiler_process"),
    *("workers/rank/profiling/", "service/control/policies/auto_layout", "service/control/regroup/layout_change"),
    *("service/control/ranks/degraded_replica", "service/control/lifecycle/ending"),
    # Scripts have their own reference.
    *("workers/conformance/reference/", "workers/conformance/budget"),
)
PROGRAM_CODES = {
    "needs a field that scripts may not set": (
        r"anomaly_(budget_spent|diverged) overflow_static rollback_.* no_update_overflows device_no_bf16.*"
        r" .*node_too_old refused_(epochs|default_graph) blocks_partly_compiled note_(pipeline|sampler)_order"
    ),
    "needs a layout": (
        r"advise_shards blocks_slice device_graph_tensor graph_stage_state heard_(note_alike|other_slicing)"
        r" heard_optimizer_on_gradients refused_shared_draws trial_generated_inputs"
    ),
    "needs an argument of a program": (
        r"advice_(takes|metric) compact_type dataset_loader heard_note_kept mixture_.* rollouts_.*"
        r" refused_(buffer_unknown|collated|batch_operations|no_optimizer|optimizer_itself|parts)"
    ),
    "the script's own setting is used": r"note_(pynative|parallel|batch_size|row_order)",
    "explains the reference of a program": (
        r"conformance_(mismatch|remedy_.*|modes_differ|update_modes_differ|default_graph|constant_noise|batch"
        r"|unknown_parameter)"
    ),
}


def list_arguments(template):
    return {name for _, name, _, _ in Formatter().parse(template) if name}


def names_program_terms(code):
    return any(PROGRAM_TERMS.search(re.sub(r"\{\w+\}", "{}", template)) for template in MESSAGES[code])


@pytest.mark.slow
def test_each_message_for_programs_has_a_variant_unless_no_elastic_job_reaches_it():
    paths = [path.relative_to(ROOT) for name in ("api", "service", "workers") for path in (ROOT / name).rglob("*.py")]
    skipped = (*PROGRAM_MODULES, "workers/common/messages/codes.py")  # it only declares codes
    sources = [(ROOT / path).read_text() for path in paths if not str(path).startswith(skipped)]
    used = {word for source in sources for word in re.findall(r"(?<=[\"[])\w+", source)}
    used |= {name.lower() for source in sources for name in re.findall(r"\bCode\.(\w+)", source)}
    unreachable = re.compile("|".join(" ".join(PROGRAM_CODES.values()).split()))
    reached = {reason.select_script_code(code) for code in used & MESSAGES.keys() if not unreachable.fullmatch(code)}
    assert len([*filter(names_program_terms, MESSAGES)]) > 200
    assert sorted(filter(names_program_terms, reached)) == []


def test_a_variant_needs_only_the_arguments_of_its_message():
    for code in (code for code in MESSAGES if code.endswith(SCRIPT_SUFFIX)):
        original = MESSAGES[code.removesuffix(SCRIPT_SUFFIX)]
        assert list_arguments(MESSAGES[code][0]) <= list_arguments(original[0]), code


def test_only_a_scripts_process_gets_the_variants(monkeypatch):
    advice = Reason.of("advise_batch", share="50%")
    monkeypatch.setattr(reason, "RUNS_SCRIPT", Event())
    reason.RUNS_SCRIPT.set()
    variant = Reason.of("advise_batch", share="50%")
    assert (kind_of(advice), kind_of(variant)) == ("advise_batch", "advise_batch_in_script")
    assert (reword_for_script(advice), reword_for_script(advice).parts) == (variant, variant.parts)
    assert kind_of(Reason.of("one_rank")) == "one_rank"
