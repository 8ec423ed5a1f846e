"""The reference of an elastic script runs its own `Model.train`, so it sees what the job's adoption gets wrong."""

import socket
from pathlib import Path

import pytest

from tests.elastic.runs import run_with_crash, train_elastic
from tests.support.fork_servers import SERVERS
from tests.support.messages import has_code, pattern
from workers.common.messages.reason import kinds_in
from workers.local import LocalFailed, run_local

pytestmark = pytest.mark.mindspore
SCRIPT = Path(__file__).with_name("script")


def check(scratch, options, **fields):
    [verdict] = train_elastic(scratch, options, conformance="on", **fields).result.conformance
    return verdict


def assert_complete(verdict, steps=16):
    assert verdict.outcome == "passed", verdict.text
    assert kinds_in(verdict.reason) == {"conformance_passed_script"}, verdict.text
    assert verdict.text_parts["values"]["last"] == verdict.text_parts["values"]["losses"] == steps


@pytest.mark.sample(1)
@pytest.mark.parametrize(
    ("fault", "code", "step"),
    [
        ("update", "conformance_script_change", 1),
        ("loss", "conformance_script_output", 1),
        ("callback", "conformance_script_output", 4),
        ("map", "conformance_script_column", 1),
    ],
)
def test_a_wrong_adoption_fails_the_job(tmp_path, fault, code, step):
    difference = pattern("conformance_script_difference", step=str(step))
    with pytest.raises(LocalFailed, match=pattern("conformance_script_mismatch", difference=difference)) as caught:
        check(tmp_path, f"fault={fault} workers=2", project=SCRIPT, workers=2)
    assert has_code(str(caught.value), code)


def test_callbacks_reach_nothing_from_the_reference_and_the_output_names_what_was_left_out(tmp_path):
    """The script also has what rounding and random numbers could turn into a false alarm."""
    lines = []
    (tmp_path / "library").mkdir()
    (tmp_path / "library" / "own_module.py").touch()
    with socket.create_server(("127.0.0.1", 0), backlog=32) as server:
        options = ["workers=2", "import=own_module", f"port={server.getsockname()[1]}", f"log={tmp_path / 'epochs'}"]
        job = {"script": ["train.py", *options], "elastic": True, "shards": 2, "conformance": "on"}
        job["environment"] = {"PYTHONPATH": str(tmp_path / "library")}
        ended = run_local(job, SCRIPT, 2, tmp_path / "job", wrote=lambda _, line: lines.append(line), servers=SERVERS)
        assert count_connections(server) == 6
    [verdict] = ended.result.conformance
    assert verdict.outcome == "passed", verdict.text
    assert has_code(verdict.text, "conformance_passed_script", last="16", losses="16", batches="3")
    assert "conformance_script_network" in kinds_in(verdict.reason)
    assert [line for line in lines if verdict.text in line]
    assert lines.count("uploading") == 6
    assert (tmp_path / "epochs").read_text() == 6 * "epoch\n"


@pytest.mark.sample(1, group="correct script")
def test_a_script_that_depends_on_the_time_gets_a_warning_instead_of_a_failure(tmp_path):
    verdict = check(tmp_path, "clock", project=SCRIPT)
    assert verdict.outcome == "skipped"
    assert "conformance_script_varies" in kinds_in(verdict.reason)


def count_connections(server):
    server.setblocking(False)
    count = 0
    try:
        while True:
            server.accept()[0].close()
            count += 1
    except BlockingIOError:
        return count


@pytest.mark.sample(1, group="correct script")
@pytest.mark.parametrize(
    ("options", "workers"),
    [
        ("--reduce none --network dropout --shuffle", 2),
        ("--reduce sum --loss-scale 8 --network batch_norm --initial-epoch 1 --epochs 5", 3),
        ("--mode pynative --cell Clipping --network batch_norm", 2),
        ("--mode pynative --network dropout --fit --callbacks checkpoint Evaluating", 1),
        ("--cell TwoLosses --network centering", 1),
        ("--cell Scaling", 1),
        ("--amp-level O2 --loss-scale 256", 2),
    ],
)
def test_a_correct_script_passes(tmp_path, options, workers):
    assert_complete(check(tmp_path, options, workers=workers))


@pytest.mark.sample(1, group="correct script")
def test_a_check_that_begins_after_a_kill_runs_on_the_recorded_state(tmp_path):
    options = "--mode pynative --network dropout --shuffle --callbacks"
    [verdict] = run_with_crash(tmp_path, options, survives=True, conformance="on").report.result.conformance
    assert verdict.outcome == "passed", verdict.text
    assert has_code(verdict.text, "conformance_passed_script", first="14", last="20")
    assert "conformance_script_late" in kinds_in(verdict.reason)
