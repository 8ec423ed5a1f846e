"""Accelerator telemetry from the vendors' tools, which fake executables stand in for."""

import pytest

from service.control.health.nodes import find_faulty_devices
from service.control.state.observation import Node
from tests.support.fakes.device_tools import ASCEND_310P, ASCEND_910A, ASCEND_910B, ASCEND_A3, install_tool, path_with
from tests.support.messages import has_code
from workers.common.wire.devices import VISIBLE_VARIABLES, DeviceStatus
from workers.host import telemetry
from workers.host.telemetry import AcceleratorInfo, discover_accelerators, parse_npu_smi, parse_nvidia_smi, read_devices

MIB = 1 << 20
A100 = "0, NVIDIA A100-SXM4-80GB, 535.104.05, 93, 70000, 81920, 61, 0"
ASCEND_950 = """\
| npu-smi 25.7.rc1                                 Version: 25.7.rc1                              |
| NPU ID | Name             | Health        | Power(W)    Temp(C)           Hugepages-Usage(page) |
|        |                  | Bus-Id        | NPU Util(%) Memory-Usage(MB)  HBM-Usage(MB)         |
+========+==================+===============+=====================================================+
| 0      | Ascend950PR      | OK            | 187.1       46                0     / 0             |
|        |                  | 0000:01:00.0  | 99          0    / 0          6620  / 131072        |
+========+==================+===============+=====================================================+
| 1      | Ascend950PR      | Critical      | 197.9       48                0     / 0             |
|        |                  | NA            | 0           0                 6056  / 131072        |
+========+==================+===============+=====================================================+
| NPU ID                    | Process id    | Process name             | Process memory(MB)       |
| 0                         | 2066378       | python                   | 360                      |
"""
ASCEND_310B = """\
| 0       310B4                 | {health}           | 0.0          65                15    / 15            |
| 0       0                     | NA              | 0            3628 / 15609                            |
"""
GPU_LIST = """\
GPU 0: NVIDIA A100-SXM4-80GB (UUID: GPU-67a571b1-79ee-1016-8ea3-c1fff3f1c1d2)
  MIG 1g.10gb     Device  0: (UUID: MIG-c6d4f1ef-42e4-5de3-91c7-45d71c87eb3f)
GPU 1: NVIDIA A100-SXM4-80GB (UUID: GPU-3e34e62f-d88e-f448-415e-be2cbf2c6178)"""


@pytest.fixture
def tools(tmp_path, monkeypatch):
    for name in ("npu-smi", "nvidia-smi"):
        install_tool(tmp_path, name)
    monkeypatch.setenv("PATH", path_with(tmp_path))
    monkeypatch.setattr(telemetry, "_abandoned", {})
    monkeypatch.setattr(telemetry, "DEVICES", tmp_path)
    for name in (*VISIBLE_VARIABLES.values(), "ASCEND_HOME_PATH"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (ASCEND_910A, [("910ProB", 0.07, 0, 32768, 81)]),
        (ASCEND_910B.format(health="OK"), [("910B3", 0, 3546, 65536, 50), ("910B3", 0.87, 59048, 65536, 58)]),
        (ASCEND_A3, [("Ascend910", 0, 3416, 65536, 36), ("Ascend910", 0, 3195, 65536, 37)]),
        (ASCEND_310P, [("310P3", 0.12, 19435, 21527, 49), ("310P3", 0, 1846, 21527, 58)]),
    ],
    ids=["910A", "910B", "A3", "310P"],
)
def test_npu_tables_are_parsed(text, expected):
    driver = "24.1.0.1" if text is ASCEND_310P else "24.1.0"
    assert parse_npu_smi(text) == [
        DeviceStatus("npu", index, model, driver, "ok", "", utilization, used * MIB, total * MIB, temperature)
        for index, (model, utilization, used, total, temperature) in enumerate(expected)
    ]


def test_the_four_column_table_of_the_ascend_950_is_parsed():
    assert parse_npu_smi(ASCEND_950) == [
        DeviceStatus("npu", 0, "Ascend950PR", "25.7.rc1", "ok", "", 0.99, 6620 * MIB, 128 << 30, 46),
        DeviceStatus("npu", 1, "Ascend950PR", "25.7.rc1", "failed", "Critical", 0, 6056 * MIB, 128 << 30, 48),
    ]


@pytest.mark.parametrize(("status", "health"), [("Alarm", "warning"), ("Critical", "failed")])
def test_the_permanent_alarm_of_a_310b_board_is_no_fault(status, health):
    [found] = parse_npu_smi(ASCEND_310B.format(health=status))
    assert (found.health, found.detail, found.memory_total) == (health, status, 15609 * MIB)
    assert found.is_schedulable


def test_an_npu_without_measurements_keeps_its_health():
    rows = "| 3   910B3 | Critical | NA   NA   0 / 0 |\n| 0 | NA | NA   0 / 0   NA / NA |"
    assert parse_npu_smi(rows) == [DeviceStatus("npu", 0, "910B3", "", "failed", "Critical")]


def write_table(chips, cards):
    """Return a table with these (card, names in the second row) and idle cards. Card 5 has failed."""
    rows = [
        f"| {card} 910B3 | {'Critical' if card == 5 else 'OK'} | 99 50 0/0 |\n| {names} | 0000:0{card}:00.0 | 0 0 / 0 |"
        for card, names in chips
    ]
    idle = [f"| No running processes found in NPU {card} |" for card in cards]
    return "\n".join([*rows, "| NPU Chip | Process id | Process name | Process memory(MB) |", *idle])


WITHOUT_CARD_3 = [(card, "0") for card in (2, 4, 5)]


@pytest.mark.parametrize(
    ("chips", "cards", "files", "failed", "buses"),
    [
        (WITHOUT_CARD_3, [2, 3, 4, 5], [], [1, 3], {0: 2, 2: 4, 3: 5}),
        (WITHOUT_CARD_3, [2, 4, 5], [2, 3, 4, 5], [1, 3], {0: 2, 2: 4, 3: 5}),
        (WITHOUT_CARD_3, [2, 4, 5], [2, 4, 5], [2], {0: 2, 1: 4, 2: 5}),
        (WITHOUT_CARD_3, [2, 3, 4, 5], [2, 4, 5], [2, None], {0: 2, 1: 4, 2: 5}),
        ([(0, "0 0"), (1, "0 2"), (1, "1 3")], [0, 1], [0, 1, 2, 3], [1], {0: 0, 2: 1, 3: 1}),
        ([(1, "0 2"), (1, "1 3")], [0, 1], [], [0, 1], {2: 1, 3: 1}),
        ([], [], [0, 1], [], {}),
    ],
    ids=["process table", "device files", "container", "no device file", "A3 die", "A3 card", "no table"],
)
def test_an_omitted_npu_has_failed_and_the_others_keep_their_numbers(tools, chips, cards, files, failed, buses):  # noqa: PLR0913, PLR0917
    install_tool(tools, "npu-smi", write_table(chips, cards))
    for number in files:
        (tools / f"davinci{number}").touch()
    assert [device.index for device in read_devices(["npu"]) if device.health == "failed"] == failed
    assert {device.index: int(device.bus_id[5:7]) for device in telemetry.locate_devices("npu")} == buses


@pytest.mark.parametrize(
    ("text", "processes"),
    [
        (ASCEND_910B.format(health="OK"), {0: [], 1: [1538118]}),
        (ASCEND_950, {0: [2066378], 1: []}),
        (f"{ASCEND_A3}| NPU Chip | Process id |\n| 0   1 | 71 | a | 9 |\n| 0   1 | 8 |  | 9 |", {0: [], 1: [71, 8]}),
    ],
    ids=["910B", "950", "A3"],
)
def test_processes_are_listed_by_npu(tools, text, processes):
    install_tool(tools, "npu-smi", text)
    assert telemetry.read_usage("npu").processes == processes


@pytest.mark.parametrize(
    ("line", "index", "health"),
    [
        (A100, 0, "ok"),
        ("1, NVIDIA GeForce RTX 3090, 535.104.05, [N/A], 1, 24576, 30, [N/A]", 1, "ok"),
        ("0, NVIDIA A100, 535.161.08, [N/A], [Insufficient Permissions], [Insufficient Permissions], 47, 0", 0, "ok"),
        ("1, Tesla P4, 535.104.05, [Unknown Error], 0, 7680, [Unknown Error], [N/A]", 1, "warning"),
        ("2, Tesla V100, 535.104.05, 0, 0, 32768, 30, 4", 2, "failed"),
        ("3, Tesla V100, 535.104.05, [GPU requires reset], 0, 32768, [GPU requires reset], 0", 3, "failed"),
        ("Unable to determine the device handle for GPU4: 0000:01:00.0: Unknown Error", 4, "failed"),
        ("Unable to determine the device handle for GPU0000:C3:00.0: GPU is lost.  Reboot the system", None, "failed"),
    ],
)
def test_gpu_health(line, index, health):
    assert [(each.index, each.health) for each in parse_nvidia_smi(line)] == [(index, health)]


@pytest.mark.parametrize("health", ["OK", "Warning", "Novel", "Alarm", "Critical", "UNKNOWN"])
def test_only_faults_quarantine_a_node(health):
    devices = tuple(parse_npu_smi(ASCEND_910B.format(health=health)))
    found = find_faulty_devices([Node("a", "a", {}, devices=devices), Node("b", "b", {})])
    assert list(found) == (["a"] if health == "Critical" else [])
    assert all(has_code(why, "device_failed") and f"NPU 1 reports a fault: {health}" in why for why in found.values())


def test_discovery_reports_visible_devices_by_kind(tools, monkeypatch):
    assert discover_accelerators() == {}
    install_tool(tools, "npu-smi", ASCEND_910B.format(health="Critical"))
    install_tool(tools, "nvidia-smi", A100)
    monkeypatch.setenv("ASCEND_RT_VISIBLE_DEVICES", "0")
    assert discover_accelerators() == {
        "npu": AcceleratorInfo("910B3", "24.1.0", 1, {"device": "910B3", "cann": "unknown"}),
        "gpu": AcceleratorInfo("NVIDIA A100-SXM4-80GB", "535.104.05", 1, {"device": "NVIDIA A100-SXM4-80GB"}),
    }
    npu, gpu = read_devices()
    assert npu.health == "ok"
    assert (gpu.utilization, gpu.memory_used, gpu.memory_total, gpu.temperature) == (0.93, 70000 * MIB, 80 << 30, 61)


@pytest.mark.parametrize(
    ("visible", "indices"),
    [("GPU-3e34e62f", [1]), ("MIG-c6d4f1ef-42e4-5de3-91c7-45d71c87eb3f", [0]), ("GPU-0000", [0, 1]), ("", [])],
)
def test_gpus_can_be_selected_by_uuid(tools, monkeypatch, visible, indices):
    install_tool(tools, "nvidia-smi", f"{A100}\n1{A100[1:]}", before=f'[ "$1" = -L ] && echo "{GPU_LIST}" && exit')
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert [device.index for device in read_devices(["gpu"])] == indices


def test_a_broken_tool_is_reported_without_a_fault(tools, monkeypatch):
    install_tool(tools, "npu-smi", "dcmi module initialize failed. ret is -8005")
    detail = "npu-smi: dcmi module initialize failed. ret is -8005"
    assert read_devices(["npu"]) == [DeviceStatus("npu", None, detail=detail)]
    monkeypatch.setenv("PATH", str(tools / "empty"))
    assert read_devices(["gpu"]) == [DeviceStatus("gpu", None, detail="nvidia-smi: No such file or directory")]


def test_a_hung_tool_is_killed_and_does_not_hide_other_devices(tools):
    install_tool(tools, "npu-smi", before="exec sleep 600")
    assert read_devices(["npu"], 0.05) == [DeviceStatus("npu", None, detail="npu-smi: timed out after 0.05 s")]
    assert telemetry._abandoned["npu-smi"].wait(10) == -9
    install_tool(tools, "npu-smi", ASCEND_910A)
    assert read_devices(["npu"])[0].health == "ok"


def answer_health(arguments, status, codes):
    """Return a shell command that answers only the health query with these arguments."""
    text = f"\tHealth Status    : {status}\n\tError Code       : {codes}\n\tError Information : node id=80E18402"
    return f'[ "$*" = "info -t health {arguments}" ] && echo "{text}" && exit'


@pytest.mark.parametrize(
    ("status", "codes", "expected"),
    [
        pytest.param("Alarm", "80E20207", ("warning", True), id="hot"),
        pytest.param("Alarm", "80E18400 80E20207", ("warning", True), id="hot, and a minor fault"),
        pytest.param("Alarm", "80E20207 80E18005", ("failed", True), id="hot, and needs a reset"),
        pytest.param("Warning", "80818C00", ("failed", True), id="wrong results"),
        pytest.param("Warning", "81078603", ("warning", False), id="link down"),
        pytest.param("Alarm", "80BD8000", ("warning", False), id="repeat the work"),
        pytest.param("Warning", "8C084E00", ("warning", False), id="reset when idle"),
        pytest.param("Warning", "8FFFFFFF", ("warning", True), id="new minor code"),
        pytest.param("Alarm", "8FFFFFFF", ("failed", True), id="new major code"),
        pytest.param("Alarm", "NA", ("warning", False), id="no code"),
        pytest.param("UNKNOWN", "NA", ("unknown", False), id="every query fails"),
    ],
)
def test_npu_health_follows_the_fault_codes(tools, status, codes, expected):
    install_tool(tools, "npu-smi", ASCEND_910B.format(health=status), before=answer_health("-i 1 -c 0", status, codes))
    assert [(each.health, each.is_schedulable) for each in read_devices(["npu"])] == [("ok", True), expected]


@pytest.mark.parametrize(
    ("table", "arguments"),
    [(ASCEND_A3, "-i 0 -c 1"), (ASCEND_310P, "-i 32 -c 0"), (ASCEND_950.replace("Critical", "OK"), "-i 1")],
    ids=["A3", "310P", "950"],
)
def test_each_chip_is_queried_by_the_tools_own_numbers(tools, table, arguments):
    answer = answer_health(arguments, "Warning", "80818C00")
    install_tool(tools, "npu-smi", table.replace("OK", "Warning"), before=answer)
    found = [(each.health, each.detail) for each in read_devices(["npu"])]
    assert found == [("warning", "Warning"), ("failed", "Warning 80818C00")]


@pytest.mark.parametrize(
    ("kind", "failures", "wrong", "right"),
    [
        ("npu", 2, ASCEND_910A.replace("OK", "UNKNOWN"), "Health Status : OK\nError Code : NA"),
        ("npu", 1, write_table([(0, "0")], [0, 1]), ASCEND_910B.format(health="OK")),
        ("gpu", 1, "Unable to determine the device handle for GPU0: 0000:01:00.0: Unknown Error", A100),
    ],
    ids=["health", "omitted card", "GPU handle"],
)
def test_a_failed_query_is_repeated(tools, kind, failures, wrong, right):
    fail = f'echo >> "$0.runs"; [ $(wc -l < "$0.runs") -le {failures} ] && echo "{wrong}" && exit'
    install_tool(tools, telemetry.COMMANDS[kind][0], right, before=fail)
    assert {(each.health, each.is_schedulable) for each in read_devices([kind])} == {("ok", True)}


@pytest.mark.parametrize("files", [[], [0, 1]], ids=["no files", "files"])
@pytest.mark.parametrize(
    "table",
    [ASCEND_910B.format(health="OK"), ASCEND_A3, ASCEND_310P, ASCEND_950.replace("Critical", "OK")],
    ids=["910B", "A3", "310P", "950"],
)
def test_a_resetting_chip_has_failed_and_the_others_are_unchanged(table, files):
    lines = table.splitlines()
    first_rows = [line for line in lines if "OK" in line]
    for resetting in ([0], [1], [0, 1]):
        expected = parse_npu_smi(table, files)
        for index in resetting:
            expected[index] = DeviceStatus("npu", index, health="failed", detail=telemetry.OMITTED_NPU)
        omitted = [first_rows[index] for index in resetting]
        assert parse_npu_smi("\n".join(line for line in lines if line not in omitted), files) == expected


def test_a_contained_ecc_error_only_keeps_new_ranks_away():
    [found] = parse_nvidia_smi(f"{A100[:-1]}2")
    assert (found.health, found.is_schedulable) == ("warning", False)
