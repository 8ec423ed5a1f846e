"""Node labels, and the ranks that a relaxed job accepts."""

import pytest
from ray._private.label_utils import parse_node_labels_string

from api.cli.render import device_rows, node_row
from service.cluster.labels import build_labels, decode_labels
from service.control.effects import work_of
from service.control.state.job import Phase
from service.control.state.membership import find_numeric_mismatch, format_requirements
from service.labels import format_labels, parse_labels
from tests.support.builders import job, spec
from tests.support.messages import has_code
from workers.common.wire.reports import RankReport
from workers.compute.device.cpu import numeric_cpu
from workers.host.environment import environment
from workers.numerics.numeric_class import CPU_KERNELS, generalize_cpu, list_platform_changes

XEON = {"device": "CPU Intel(R) Xeon(R) Platinum 8375C CPU @ 2.90GHz", "instructions": "x86_64 avx2"}
PACKAGES = {"mindspore": "2.10.0", "numpy": "1.26.4"}
CLASS = XEON | PACKAGES | {"code": "c", "data": "d"}
PROBE = {"gradient": "g", "sample_ids": "s"}


def test_labels_pass_through_ray_syntax():
    own = parse_labels(["zone=a", "example.org/rack=r_1,tier=2", ""])
    detected = build_labels(XEON, {"npu": {"device": "Ascend910B3", "cann": "8.0"}}, PACKAGES)
    labels = decode_labels(parse_node_labels_string(format_labels(own | detected)) | {"ray.io/node-id": "1"})
    row = node_row({"total": {}, "closed": "", "labels": labels})
    assert row["labels"] == {"zone": "a", "example.org/rack": "r_1", "tier": "2"}
    assert row["types"] == "Intel Xeon Platinum 8375C CPU 2.90GHz, Ascend910B3"


@pytest.mark.parametrize(
    "text", ["zone", "zone=", "=a", "zone=a b", "zone=a=b", "a=1,a=2", "cpu-class=x", "ray.io/x=y", f"a={'b' * 64}"]
)
def test_invalid_label_is_refused(text):
    with pytest.raises(ValueError, match="--label '"):
        parse_labels([text])


@pytest.mark.parametrize("model", ["CPU " + "very long " * 20, "CPU 鲲鹏", "CPU (x)"])
def test_any_model_name_gives_a_valid_label(model):
    assert parse_node_labels_string(format_labels(build_labels({"device": model}, {}, {})))["cpu-type"]


def test_class_digest_is_stable_because_jobs_store_it():
    assert build_labels(XEON, {}, PACKAGES)["cpu-class"] == "a5b16161f6a37816.41475b09"


@pytest.mark.parametrize("variable", ["ONEDNN_MAX_CPU_ISA", "OPENBLAS_CORETYPE", "NPY_DISABLE_CPU_FEATURES"])
def test_instruction_set_override_changes_the_hardware_digest(variable):
    plain, limited = (
        build_labels(numeric_cpu(environment(outer, {}, "")), {}, PACKAGES)["cpu-class"].split(".")
        for outer in ({}, {variable: "x"})
    )
    assert (plain[0] == limited[0], plain[1] == limited[1]) == (False, True)


def test_device_row_tolerates_missing_measurements():
    device = dict.fromkeys(("index", "utilization", "memory_used", "memory_total", "temperature"))
    device |= {"kind": "npu", "model": "", "health": "failed", "detail": "no driver"}
    busy = device | {"index": 0, "utilization": 0.5, "memory_used": 1 << 29, "memory_total": 64 << 30}
    failed, working = device_rows({"name": "a", "devices": [device, busy]})
    assert (failed["device"], failed["health"], failed["memory"]) == ("npu", "failed: no driver", None)
    assert (working["device"], working["utilization"], working["memory"]) == ("npu0", "50%", "0.5/64GiB")


def build_job(determinism):
    return job(Phase.RUNNING, spec=spec(determinism=determinism), numeric_class=CLASS, probe=PROBE)


def test_only_a_relaxed_job_accepts_other_hardware():
    rank = RankReport(numeric_class=CLASS | {"device": "CPU other"}, probe=PROBE | {"gradient": "other"})
    assert find_numeric_mismatch(build_job("relaxed"), rank) is None
    assert has_code(find_numeric_mismatch(build_job("strict"), rank), "class_differs")


def test_the_kernel_version_replaces_the_cpu_and_its_threads():
    common = PACKAGES | {"code": "c", CPU_KERNELS: "1"}
    xeon = common | XEON | {"numpy_dispatch": "a", "threads": "1", "thread_pool": "pinned", "kernels": "inline"}
    arm = common | {"device": "CPU aarch64", "instructions": "aarch64", "cores": "0x48/0xd01", "threads": "3"}
    general = generalize_cpu(xeon)
    assert general == generalize_cpu(arm | {"thread_pool": "4 of 4 cores"})
    assert common.items() <= general.items()
    state = job(Phase.RUNNING, numeric_class=general)
    assert not work_of(state, 1, "/storage").legacy_numerics
    for other in (xeon, general | {CPU_KERNELS: "2"}, general | {"mindspore": "2.11.0"}):
        assert has_code(find_numeric_mismatch(state, RankReport(numeric_class=other)), "class_differs")
        assert list_platform_changes(general, other)
    relaxed = job(Phase.RUNNING, spec=spec(determinism="relaxed"), numeric_class=general)
    assert find_numeric_mismatch(relaxed, RankReport(numeric_class=general | {CPU_KERNELS: "2"}))


@pytest.mark.parametrize("key", ["code", "data", "mindspore", "sample_ids"])
def test_relaxed_job_refuses_other_software_and_data(key):
    rank = RankReport(numeric_class=CLASS | {"device": "CPU other", key: "x"}, probe=PROBE | {key: "x"})
    assert find_numeric_mismatch(build_job("relaxed"), rank).parts["values"]["parts"] == key
    if key == "mindspore":
        assert format_requirements(build_job("relaxed"), rank) == "mindspore==2.10.0"
