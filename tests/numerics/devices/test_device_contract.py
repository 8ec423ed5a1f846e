"""The contract of the CPU and of simulated devices, and the refusal of faulty or old accelerators, which are faked.

test_npu_device.py and tests/cuda have the contract of NPUs and GPUs, on MindSpore's real plugins.
"""

from types import SimpleNamespace
from unittest.mock import Mock

import mindspore as ms
import pytest

from service.settings import ROOT
from tests.support.fork_servers import SERVERS
from tests.support.messages import pattern
from tests.support.ranks.runs import train
from workers.common.errors import ProgramError
from workers.common.local_spec import LocalFailed, read_spec
from workers.common.storage.checkpoints.lineage import survey_key
from workers.common.wire.devices import SIMULATION_VARIABLE
from workers.common.wire.protocol import THREAD_POOL
from workers.compute.device import cuda, downloads, host_cpu, interface
from workers.compute.device.npu import compiler_fault
from workers.compute.device.runtime import get_device
from workers.local import run_local

pytestmark = pytest.mark.mindspore
TINY = ROOT / "tests" / "programs" / "tiny"
ACCELERATORS = pytest.mark.parametrize("kind", ["npu", "gpu"])


@pytest.fixture
def hardware(monkeypatch):
    """One accelerator of each kind. No call reaches this process's MindSpore runtime."""
    state = SimpleNamespace(count=1, name="Ascend910B3", major=8, total_memory=1 << 36, multi_processor_count=108)

    def count():
        if isinstance(state.count, Exception):
            raise state.count
        return state.count

    for backend in (ms.device_context.ascend, ms.device_context.gpu):
        monkeypatch.setattr(backend, "is_available", lambda: True)
        monkeypatch.setattr(backend, "device_count", count)
    for name in ("set_device", "set_deterministic", "set_context"):
        monkeypatch.setattr(ms, name, Mock())
    for name in ("op_tuning", "op_precision"):  # with a spec, so that a function that MindSpore lacks fails
        monkeypatch.setattr(ms.device_context.gpu, name, Mock(spec=getattr(ms.device_context.gpu, name)))
    monkeypatch.setattr(ms.hal, "get_device_name", lambda number, target: state.name)
    monkeypatch.setattr(ms.hal, "get_device_properties", lambda number, target: state)
    monkeypatch.setattr(cuda, "read_versions", lambda: {"cudnn": "8401"})
    monkeypatch.setattr(interface, "set_thread_count", Mock())
    monkeypatch.setattr(host_cpu, "pin_thread_pools", lambda threads: "pinned")
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", "")
    monkeypatch.setenv("MS_DEV_RUNTIME_CONF", "")
    return state


@pytest.mark.parametrize("kind", ["cpu", "npu", "gpu"])
def test_contract(hardware, monkeypatch, kind):
    monkeypatch.setenv(SIMULATION_VARIABLE, "1")
    device = get_device(kind)
    device.select()
    assert (device.kind, device.target, ms.set_device.call_args.args[0]) == (kind, "CPU", "CPU")
    entries = device.configure(1)
    assert not ms.set_deterministic.called
    assert THREAD_POOL in entries
    # The controller recognizes a job that began on the CPU by this prefix.
    assert device.read_name().startswith(f"{kind.upper()} ")
    assert entries.get("device") == (None if kind == "cpu" else device.read_name())
    assert device.read_memory() > 0
    assert not device.has_bf16_hardware()


@ACCELERATORS
@pytest.mark.parametrize("count", [0, 8, RuntimeError("no permission")])
def test_anything_but_one_device_is_refused(hardware, kind, count):
    hardware.count = count
    none = "device_no_gpu" if kind == "gpu" else "refused_no_npu" if count == 0 else "refused_uncounted_npus"
    with pytest.raises(ProgramError, match=pattern("device_many_visible" if count == 8 else none)):
        get_device(kind).select()
    assert not ms.set_device.called


@ACCELERATORS
def test_a_program_cannot_switch_to_the_cpu(kind):
    get_device("cpu").require_selected()
    with pytest.raises(ProgramError, match=pattern("device_changed", target="CPU")):
        get_device(kind).require_selected()


def test_cuda_uses_deterministic_convolutions(hardware):
    assert get_device("gpu").configure(1).items() >= {"cudnn": "8401", "multiprocessors": "108"}.items()
    tuning = ms.device_context.gpu.op_tuning
    assert tuning.conv_dgrad_algo.call_args.args == tuning.conv_wgrad_algo.call_args.args == ("algo_1",)


@pytest.mark.parametrize("name", ["Ascend910A", "Ascend910B", "Ascend910ProB", "Ascend910PremiumA", "Ascend310P3"])
@ACCELERATORS
def test_bf16_is_refused_on_older_devices(hardware, kind, name):
    hardware.name = name
    hardware.major = 7
    with pytest.raises(ProgramError, match=pattern("device_no_bf16")):
        get_device(kind).require_bf16()


def test_bf16_is_refused_without_kernels(monkeypatch):
    """The CPU backend really lacks them."""
    monkeypatch.setattr(host_cpu.Cpu, "has_bf16_hardware", lambda self: True)
    with pytest.raises(ProgramError, match=pattern("device_no_bf16_kernels")):
        get_device("cpu").require_bf16()


def test_another_error_in_the_bf16_probe_is_not_blamed_on_the_type(monkeypatch):
    monkeypatch.setattr(host_cpu.Cpu, "has_bf16_hardware", lambda self: True)
    monkeypatch.setattr(interface, "Tensor", Mock(side_effect=RuntimeError("aclnnCast not in libopapi.so")))
    with pytest.raises(RuntimeError, match="aclnnCast"):
        get_device("cpu").require_bf16()


@pytest.mark.parametrize(
    ("missing", "code"),
    [
        (cuda.DRIVER, "device_no_cuda_driver"),
        (cuda.CUBLAS, "device_no_cuda"),
        (cuda.CUDNN, "device_no_cudnn"),
        ("", "device_no_gpu_plugin"),
    ],
)
def test_a_missing_cuda_library_is_named(monkeypatch, missing, code):
    monkeypatch.setattr(ms.device_context.gpu, "is_available", lambda: False)
    monkeypatch.setattr(cuda, "_can_load", lambda library: library != missing)
    (fault,) = get_device("gpu").find_faults()
    assert fault.parts["kind"] == code
    assert missing in fault


@pytest.mark.parametrize(
    ("missing", "code"),
    [({cuda.NVRTC}, "device_no_gpu_plugin"), ({cuda.NVRTC, cuda.NVRTC_11_1}, "device_no_cuda")],
)
def test_either_release_of_nvrtc_suffices(monkeypatch, missing, code):
    monkeypatch.setattr(ms.device_context.gpu, "is_available", lambda: False)
    monkeypatch.setattr(cuda, "_can_load", lambda library: library not in missing)
    assert [fault.parts["kind"] for fault in get_device("gpu").find_faults()] == [code]


@pytest.mark.parametrize(
    ("cann", "has_stream"), [("9.1.0", True), ("8.5.0", True), ("8.2.RC1", False), ("unknown", False)]
)
def test_copies_to_unpinned_memory_are_not_reported_as_overlap(monkeypatch, cann, has_stream):
    monkeypatch.setattr(ms.runtime, "Stream", Mock())
    monkeypatch.setattr(downloads, "get_target", lambda: "Ascend")
    monkeypatch.setattr(downloads, "read_cann_version", lambda environment: cann)
    monkeypatch.setattr(downloads, "delivers_values", lambda stream: True)
    monkeypatch.setattr(downloads, "open_copy_stream", downloads.open_copy_stream.__wrapped__)
    assert isinstance(downloads.open_copy_stream(), downloads.SideStream) == has_stream
    assert downloads.check_overlap()[1] is None


def test_compiler_import_failure_is_reported():
    assert compiler_fault("json") == ""
    assert compiler_fault("nothing_of_that_name") == "ModuleNotFoundError: No module named 'nothing_of_that_name'"


@pytest.mark.parametrize(
    ("kind", "code"),
    [("npu", "refused_no_npu"), pytest.param("gpu", "device_no_cudnn", marks=pytest.mark.endurance)],
)
def test_a_job_without_its_device_does_not_train_on_the_cpu(tmp_path, kind, code):
    with pytest.raises(LocalFailed, match=pattern(code)):
        run_local(read_spec(TINY) | {"resources": {kind: 1}}, TINY, 1, tmp_path, servers=SERVERS)


@pytest.mark.endurance
@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"resources": {"gpu": 0.0001}, "params": {"hidden": 100_000}}, "device_memory"),
        ({"resources": {"gpu": 1, "memory": "10MB"}}, "device_host_memory"),
        ({"resources": {"gpu": 1}, "precision": {"compute": "bf16"}}, "device_no_bf16"),
    ],
)
def test_a_rank_refuses_what_its_device_cannot_run(tmp_path, monkeypatch, changes, code):
    monkeypatch.setenv(SIMULATION_VARIABLE, "1")
    folder = TINY.with_name("resharded")
    with pytest.raises(LocalFailed, match=pattern(code)):
        run_local(read_spec(folder) | changes, folder, 1, tmp_path, servers=SERVERS)
    if code != "device_no_bf16":
        assert not (tmp_path / "storage" / survey_key("local")).exists(), "admission precedes the cost profile"


@pytest.mark.endurance
def test_a_job_trains_although_its_cost_profile_fails(tmp_path, monkeypatch):
    monkeypatch.setenv(SIMULATION_VARIABLE, "1")
    folder = TINY.with_name("failing_profile")
    spec = {"resources": {"npu": 1}}
    expected = train(folder, 1, tmp_path / "profiled", **spec).result
    assert train(folder, 1, tmp_path / "failed", params={"fails": True}, **spec).result == expected
    stored = [(tmp_path / name / "storage" / survey_key("local")).exists() for name in ("profiled", "failed")]
    assert stored == [True, False]
