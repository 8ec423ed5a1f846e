"""The emulator's runtime, called through its C interface as MindSpore calls it, but without MindSpore."""

import ctypes
import multiprocessing
import os
import subprocess
from ctypes import byref, c_size_t, c_void_p
from datetime import timedelta

import numpy as np
import psutil
import pytest

from tests.cann.node import create_node
from tests.cann.traces import Event, Trace
from tests.support.messages import pattern
from workers.common.errors import UnfitNode
from workers.host.devices import wait_for_free_npu
from workers.host.telemetry import parse_npu_smi, read_devices
from workers.tools.npu_setup import explain_unusable_npus

# The first test compiles the emulator. A forked child uses none of the threads of pytest.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")]

UPLOAD = 1
DOWNLOAD = 2
INVALID_PARAMETER = 107000
INVALID_OPERAND = 161002
UNSUPPORTED = 207000
OUT_OF_MEMORY = 207001
NO_DEVICE = 207004
QUEUE_FULL = 207014
END_OF_SEQUENCE = 507005
LOST_HEARTBEAT = 507010
KERNEL_EXCEPTION = 507015
AICPU_EXCEPTION = 507018
SYNC_TIMEOUT = 507046
DRIVER_ERROR = 507899
FLOAT32 = 0
INT16 = 6
MIB = 1 << 20
HANDLE_CREATORS = (
    *("aclCreateTensor", "aclCreateTensorDesc", "aclCreateDataBuffer", "aclopCreateAttr"),
    *("acltdtCreateChannelWithCapacity", "acltdtCreateDataset", "acltdtCreateDataItem"),
)


class Runtime:
    """Typed calls of the library. A call returns CANN's status."""

    def __init__(self, node):
        self.node = node
        self.library = ctypes.CDLL(str(node.home / "lib64/libascendcl.so"))
        for name in HANDLE_CREATORS:
            getattr(self.library, name).restype = c_void_p

    def __getattr__(self, name):
        function = getattr(self.library, name)
        return lambda *arguments: function(*(c_size_t(x) if isinstance(x, int) else x for x in arguments))

    def create(self, name, *arguments):
        handle = c_void_p()
        assert getattr(self, name)(byref(handle), *arguments) == 0
        return handle

    def upload(self, values):
        address = self.create("aclrtMalloc", values.nbytes, 0)
        assert self.aclrtMemcpy(address, values.nbytes, values.ctypes.data, values.nbytes, UPLOAD) == 0
        return address

    def download(self, address, count=4):
        values = np.empty(count, np.float32)
        assert self.aclrtMemcpy(values.ctypes.data, values.nbytes, address, values.nbytes, DOWNLOAD) == 0
        return values

    def multiply(self, x, out, stream=None, size=2, dtype=FLOAT32):
        """Launch the square of a matrix."""
        shape = (ctypes.c_int64 * 2)(size, size)
        strides = (ctypes.c_int64 * 2)(size, 1)
        tensors = [self.aclCreateTensor(shape, 2, dtype, strides, 0, 2, shape, 2, each) for each in (x, x, out)]
        executor = c_void_p()
        status = self.aclnnMatmulGetWorkspaceSize(*tensors, 0, byref(c_size_t()), byref(executor))
        return status or self.aclnnMatmul(None, 0, executor, stream)

    def send(self, channel, values=None):
        """Send a batch of one column without waiting for room, or else the end of the data."""
        item = (1, None, 0, FLOAT32, None, 0)
        if values is not None:
            column = np.array(values, np.float32)
            item = (0, byref(ctypes.c_int64(column.size)), 1, FLOAT32, column.ctypes.data, column.nbytes)
        dataset = self.acltdtCreateDataset()
        self.acltdtAddDataItem(dataset, self.acltdtCreateDataItem(*item))
        return self.acltdtSendTensor(channel, dataset, 0)

    def get_next(self, name, out, stream=None):
        """Launch GetNext for four numbers."""
        attributes = self.aclopCreateAttr()
        self.aclopSetAttrString(attributes, b"channel_name", name)
        description = c_void_p(self.aclCreateTensorDesc(FLOAT32, 1, byref(ctypes.c_int64(4)), 2))
        outputs = byref(description), byref(c_void_p(self.aclCreateDataBuffer(out, 16)))
        return self.aclopCompileAndExecute(b"GetNext", 0, None, None, 1, *outputs, attributes, 0, 0, None, stream)

    def prepare_product(self):
        """Return the addresses of a matrix and of new memory for its square."""
        assert self.aclrtSetDevice(0) == 0
        return self.upload(np.arange(4, dtype=np.float32)), self.create("aclrtMalloc", 16, 0)


SQUARE = [2, 3, 6, 11]


def in_new_process(**settings):
    """Run a test in a forked child with its own node, because a process opens one device for good."""

    def decorate(test):
        def run_in_child(node):
            os.environ.update(node.variables)
            test(Runtime(node))

        def run(tmp_path):
            child = multiprocessing.get_context("fork").Process(
                target=run_in_child, args=[create_node(tmp_path, **settings)]
            )
            child.start()
            child.join(120)
            child.kill()
            assert child.exitcode == 0

        return run

    return decorate


@in_new_process()
def test_a_kernel_runs_only_when_the_host_waits_and_new_memory_is_garbage(acl):
    x, out = acl.prepare_product()
    assert acl.multiply(x, out) == 0
    assert np.isnan(acl.download(out)).all()
    assert acl.aclrtSynchronizeStream(None) == 0
    assert acl.download(out).tolist() == SQUARE
    [trace] = acl.node.read_traces()
    assert trace.kernels == {"aclnnMatmul": 1}
    assert trace.flops == {"float32": 16}
    assert (trace.uploaded_bytes, trace.downloaded_bytes) == (16, 32)


@pytest.mark.parametrize(
    ("kinds", "expected"),
    [("kernel wait wait kernel wait", 2), ("kernel download wait", 1), ("wait upload wait upload kernel", 2)],
)
def test_a_blocking_copy_and_its_wait_count_as_one_synchronization(kinds, expected):
    events = [Event(0, kind, blocks=kind.endswith("load")) for kind in kinds.split()]
    assert Trace(events).synchronizations == expected


@in_new_process()
def test_a_stream_sees_the_work_of_another_only_after_waiting_for_its_event(acl):
    x, middle = acl.prepare_product()
    out = acl.create("aclrtMalloc", 16, 0)
    first = acl.create("aclrtCreateStream")
    second = acl.create("aclrtCreateStream")
    event = acl.create("aclrtCreateEventWithFlag", 0)
    acl.multiply(x, middle, first)
    acl.aclrtRecordEvent(event, first)
    acl.multiply(middle, out, second)
    acl.aclrtSynchronizeStream(second)
    assert np.isnan(acl.download(out)).all()
    acl.aclrtStreamWaitEvent(second, event)
    acl.multiply(middle, out, second)
    acl.aclrtSynchronizeStream(second)
    assert acl.download(out).tolist() == [22, 39, 78, 139]


@in_new_process()
def test_only_page_locked_memory_is_copied_late(acl):
    x, out = acl.prepare_product()
    pinned = acl.create("aclrtMallocHost", 16)
    values = np.frombuffer((ctypes.c_float * 4).from_address(pinned.value), np.float32)
    values[:] = 1
    assert acl.aclrtMemcpyAsync(x, 16, pinned, 16, UPLOAD, None) == 0
    values[:] = 2
    acl.multiply(x, out)
    pageable = np.zeros(4, np.float32)
    assert acl.aclrtMemcpyAsync(pageable.ctypes.data, 16, out, 16, DOWNLOAD, None) == 0
    assert pageable.tolist() == [8] * 4
    assert acl.aclrtMemcpyAsync(pinned, 16, out, 16, UPLOAD, None) == INVALID_PARAMETER


@in_new_process()
def test_unknown_calls_undocumented_types_and_overruns_fail(acl):
    x, out = acl.prepare_product()
    assert acl.aclmdlExecute() == UNSUPPORTED
    assert acl.aclnnIncreFlashAttentionV4GetWorkspaceSize() == UNSUPPORTED
    assert acl.multiply(x, out, dtype=INT16) == INVALID_OPERAND
    assert acl.multiply(x, out, size=64) == 0
    assert acl.aclrtSynchronizeStream(None) == KERNEL_EXCEPTION
    assert acl.multiply(x, out) == KERNEL_EXCEPTION


@in_new_process(devices=3, memory_gib=1 / 64)
def test_memory_is_limited_and_npu_smi_shows_its_use_and_a_lost_device(acl):
    os.environ["ASCEND_RT_VISIBLE_DEVICES"] = "1"
    assert acl.aclrtSetDevice(0) == 0
    held = acl.create("aclrtMalloc", 10 * MIB, 0)
    assert acl.aclrtMalloc(byref(c_void_p()), 10 * MIB, 0) == OUT_OF_MEMORY
    acl.node.inject("unlisted", device=0)
    acl.node.inject("lost", device=2)
    devices = parse_npu_smi(subprocess.check_output(["npu-smi", "info"], text=True))
    assert [(each.health, each.memory_used) for each in devices] == [("failed", None), ("ok", 10 * MIB), ("failed", 0)]
    assert acl.aclrtFree(held) == 0
    acl.create("aclrtMalloc", 10 * MIB, 0)
    acl.node.inject("out_of_memory", device=1)
    assert acl.aclrtMalloc(byref(c_void_p()), 16, 0) == OUT_OF_MEMORY


@in_new_process()
def test_injected_faults_hang_a_stream_flip_a_bit_and_lose_the_device(acl):
    x, out = acl.prepare_product()
    acl.multiply(x, out)
    acl.node.inject("hang")
    assert acl.aclrtSynchronizeStreamWithTimeout(None, 50) == SYNC_TIMEOUT
    acl.node.repair()
    acl.node.inject("flip")
    assert acl.aclrtSynchronizeStream(None) == 0
    flipped = acl.download(out).view(np.uint32) ^ np.array(SQUARE, np.float32).view(np.uint32)
    assert np.unpackbits(flipped.view(np.uint8)).sum() == 1
    acl.node.inject("lost")
    assert acl.aclrtSynchronizeStream(None) == LOST_HEARTBEAT
    acl.node.repair()
    assert acl.multiply(x, out) == LOST_HEARTBEAT


@in_new_process()
def test_a_device_queue_blocks_when_empty_or_full_and_keeps_its_order(acl):
    _, out = acl.prepare_product()
    channel = acl.acltdtCreateChannelWithCapacity(0, b"data", 2)
    assert acl.get_next(b"other", out) == INVALID_PARAMETER
    assert acl.get_next(b"data", out) == 0
    assert acl.aclrtSynchronizeStreamWithTimeout(None, 0) == SYNC_TIMEOUT
    # The third send runs the pending GetNext.
    assert [acl.send(channel, [value] * 4) for value in range(4)] == [0, 0, 0, QUEUE_FULL]
    assert acl.download(out).tolist() == [0] * 4
    acl.get_next(b"data", out)
    size = c_size_t()
    for expected in 2, 1:
        assert (acl.acltdtQueryChannelSize(channel, byref(size)), size.value) == (0, expected)
    assert acl.download(out).tolist() == [1] * 4
    assert acl.acltdtCleanChannel(channel) == 0
    for values, status in ([7] * 3, AICPU_EXCEPTION), (None, END_OF_SEQUENCE):
        stream = acl.create("aclrtCreateStream")
        acl.send(channel, values)
        acl.get_next(b"data", out, stream)
        assert acl.aclrtSynchronizeStream(stream) == status


@in_new_process()
def test_a_process_needs_the_device_files(acl):
    (acl.node.home / "emulator/dev/hisi_hdc").unlink()
    assert acl.aclrtSetDevice(0) == DRIVER_ERROR


@in_new_process(devices=8, in_container=True)
def test_muster_objects_to_the_selections_that_lose_an_npu_of_a_container(acl):
    folder = acl.node.home / "emulator/dev"
    for number in range(4):
        (folder / f"davinci{number}").unlink()
    table = subprocess.check_output(["npu-smi", "info"], text=True)
    assert [device.health for device in parse_npu_smi(table, [4, 5, 6, 7])] == ["ok"] * 4
    counts = {"1,3": 2, "0,1,3,4": 3, "0, 1": 1, "4,5": None, "1,0": None, "0-3": None}
    for visible, expected in counts.items():
        os.environ["ASCEND_RT_VISIBLE_DEVICES"] = visible
        count = ctypes.c_uint32()
        assert (acl.aclrtGetDeviceCount(byref(count)), count.value) == ((0, expected) if expected else (NO_DEVICE, 0))
        assert (explain_unusable_npus(os.environ, folder) is None) == (expected == len(visible.split(",")))


@in_new_process(devices=3, memory_gib=1 / 64)
def test_npu_smi_reports_fault_codes(acl):
    os.environ["ASCEND_RT_VISIBLE_DEVICES"] = "0,1,2"
    for fault, device in (("resetting", 0), ("hot", 1), ("link_down", 1), ("suspected", 2)):
        acl.node.inject(fault, device)
    devices = read_devices(["npu"])
    assert [each.health for each in devices] == ["failed", "warning", "failed"]
    assert (devices[1].detail, devices[1].is_schedulable) == ("Alarm 80E20207 81078603", False)
    acl.node.repair()
    acl.node.inject("unanswered", 1)
    assert [each.health for each in read_devices(["npu"])] == ["ok", "unknown", "ok"]


@in_new_process()
def test_only_npu_smi_shows_that_a_device_is_in_use(acl):
    os.environ["ASCEND_RT_VISIBLE_DEVICES"] = "1"
    assert [device.index for device in wait_for_free_npu(timedelta())] == [1]
    assert acl.aclrtSetDevice(0) == 0
    names = {os.path.basename(file.path) for file in psutil.Process().open_files()}
    assert {name for name in names if name.startswith("davinci")} == {"davinci_manager"}
    with pytest.raises(UnfitNode, match=pattern("refused_npu_busy", pid=str(os.getpid()), files="NPU 1")):
        wait_for_free_npu(timedelta())


@in_new_process(shapes_only=True)
def test_the_shapes_only_mode_skips_large_kernels_and_computes_small_ones(acl):
    x, out = acl.prepare_product()
    size = 1 << 16
    large = acl.create("aclrtMalloc", 4 * size**2, 0)
    assert acl.multiply(large, large, size=size) == 0
    acl.multiply(x, out)
    assert acl.aclrtSynchronizeStream(None) == 0
    assert acl.download(out).tolist() == SQUARE
    [trace] = acl.node.read_traces()
    assert trace.flops["float32"] == 2 * size**3 + 16
    assert trace.peak_bytes > 16 << 30
