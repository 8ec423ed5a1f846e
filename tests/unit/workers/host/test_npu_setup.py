"""The warnings about an Ascend node's setup, tested with mock device files."""

import os

import pytest

from workers.common.messages.reason import kind_of, parts_of
from workers.tools.npu_setup import list_npu_warnings

VISIBLE = "ASCEND_RT_VISIBLE_DEVICES"


@pytest.fixture
def warn(tmp_path):
    """Return a function that gives each warning's code and suggested numbers, with the NPUs 4, 5, 7 and 10."""
    for name in "davinci4", "davinci5", "davinci7", "davinci10", "davinci_manager":
        (tmp_path / name).touch()
    (tmp_path / "compiler").mkdir()

    def warn(variables, version="9.1.0"):
        (tmp_path / "compiler/version.info").write_text(f"Version={version}")
        warnings = list_npu_warnings({"ASCEND_HOME_PATH": str(tmp_path)} | variables, tmp_path)
        return [(kind_of(each), parts_of(each)["values"].get("numbers")) for each in warnings]

    return warn


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        *(({VISIBLE: value}, []) for value in ("0", "1,3", "0,1,2,3,", "")),
        *(({VISIBLE: value}, [("npu_selection_malformed", "0,1,2,3")]) for value in ("0-3", "0, 1", "0，1", "all")),
        *(({VISIBLE: value}, [("npu_selection_unordered", "0,2")]) for value in ("2,0", "0,0,2")),
        ({VISIBLE: "5,7"}, [("npu_selection_physical", "1,2")]),
        ({VISIBLE: "4"}, [("npu_selection_physical", "0")]),
        ({VISIBLE: "8"}, [("npu_selection_physical", "0,1,2,3")]),
        ({"ASCEND_VISIBLE_DEVICES": "10,7,5,4"}, []),
        ({"ASCEND_VISIBLE_DEVICES": "7,4"}, [("npu_selection_ignored", "0,2")]),
        ({"ASCEND_VISIBLE_DEVICES": "7,4", VISIBLE: "0,2"}, []),
        ({"ASCEND_HOME_PATH": ""}, [("npu_cann_unset", None)]),
        ({"ASCEND_HOME_PATH": "", VISIBLE: ""}, []),
    ],
)
def test_a_wrong_variable_is_named_with_the_value_to_use(warn, variables, expected):
    assert warn(variables) == expected


@pytest.mark.parametrize(("version", "is_old"), [("8.3.RC1", True), ("8.5.0", False), ("10.0", False), ("", False)])
def test_an_old_cann_is_named(warn, version, is_old):
    assert warn({}, version) == [("npu_cann_old", None)] * is_old


def test_a_user_outside_the_group_of_the_device_files_is_told_to_join_it(warn, monkeypatch):
    monkeypatch.setattr(os, "access", lambda *_: False)
    assert warn({VISIBLE: "0"}) == [("npu_files_denied", None)]


def test_a_node_without_npus_gets_no_warning(tmp_path):
    assert list_npu_warnings({VISIBLE: "0-3"}, tmp_path) == []
