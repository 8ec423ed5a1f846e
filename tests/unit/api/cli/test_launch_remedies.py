"""Every command that a message advises works in a home directory of `muster launch`, or cannot be advised there."""

import ast
import os
import re
import subprocess
import sys
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from api.cli.shell import _clients, connect
from service.settings import ROOT
from tests.support.messages import has_code, pattern
from tests.unit.api.cli.test_launch_chain import home, muster
from workers.common.messages.reason import MESSAGES

__all__ = ["home"]
SERVICE_COMMANDS = "up", "serve api", "configure --ray h:1 --database postgresql:///d", "backup", "restore ."
SERVICE_COMMANDS += ("storage migrate --storage s3://bucket",)
"""The commands that need a permanent service. The others reach the API, or work without a home directory."""
ADVICE = re.compile(r"`muster (up|serve|configure|backup|restore|storage migrate|storage set-keys|join|down)\b(?!-)")
UNREACHABLE_MESSAGES = {
    "an allocation has no node autoscaler or MLflow server": "autoscaling_off mlflow_not_configured",
    "its API has no public address": "origin_host_refused origin_refused",
    "its nodes do not join through the API": "ray_tls_only_on_head ray_tls_only_on_node ray_tls_other_token",
    "its storage is a folder": "s3_expired s3_put_condition s3_temporary_keys",
}
UNREACHABLE_FILES = {
    "only the commands for a permanent service run this code": """api/cli/full/admin.py api/cli/full/join.py
        api/cli/full/node_options.py api/cli/full/starting.py api/cli/full/backup.py api/cli/join_tokens.py
        api/cli/overview.py service/install/database_migration.py service/install/joining.py
        service/install/storage_migration.py service/install/storage_setup.py service/store/archive.py
        service/store/recovery/backup.py service/store/recovery/transfer.py service/install/restore.py""",
    "`muster down` prints it after stopping a permanent service": "api/cli/render.py",
    "each allocation creates the settings and the tokens": """api/cli/shell.py api/client.py service/settings.py
        service/install/doctor.py""",
    "`advise_start` replaces it": "api/connection.py service/presence.py",
    "each allocation and edit adopts the storage": "service/store/ownership.py",
}


def list_names(table):
    return {name for names in table.values() for name in names.split()}


def list_texts(path):
    """Return a module's string literals, without its docstrings."""
    tree = ast.parse(path.read_text())
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    constants = (node for node in ast.walk(tree) if isinstance(node, ast.Constant) and node not in docstrings)
    return [node.value for node in constants if isinstance(node.value, str)]


def test_no_message_of_an_allocation_advises_only_a_command_for_a_permanent_service():
    advising = {code for code, (text, _) in MESSAGES.items() if ADVICE.search(text) and "`muster launch" not in text}
    assert advising == list_names(UNREACHABLE_MESSAGES)


def test_no_advice_in_the_code_of_an_allocation_names_such_a_command():
    paths = (path for package in ("api", "service", "workers") for path in (ROOT / package).rglob("*.py"))
    candidates = (path for path in paths if ADVICE.search(path.read_text()))
    advising = {str(path.relative_to(ROOT)) for path in candidates if any(map(ADVICE.search, list_texts(path)))}
    assert advising == list_names(UNREACHABLE_FILES)


def test_only_those_commands_can_refuse_a_launch_home():
    refusal = re.compile(r"refuse_launch_home\(|load_home_settings\(\)")
    counts = {path.name: len(refusal.findall(path.read_text())) for path in (ROOT / "api").rglob("*.py")}
    assert {name: count for name, count in counts.items() if count} == {
        "admin.py": 2,
        "backup.py": 2,
        "storage.py": 1,
        "shell.py": 1,
    }


@pytest.mark.slow
def test_the_advised_commands_work_on_a_login_node(home):
    for command in SERVICE_COMMANDS:
        assert has_code(muster(*command.split())[1], "launch_home_only"), command
    for command in ("scale mine 1", "priority mine low", "storage reconcile --delete-orphans", "node list"):
        code, text = muster(*command.split())
        assert code == 0, text
    assert CliRunner().invoke(app, ["secret", "set", "KEY"], input="value").exit_code == 0
    assert "KEY" in muster("secret", "list")[1]
    assert has_code(" ".join(muster("doctor")[1].split()), "launch_not_here")


@pytest.mark.slow
def test_a_login_node_does_not_wait_for_a_job(home):
    with _clients, pytest.raises(ValueError, match=pattern("launch_job_waits", job="mine")):
        connect().wait("mine")
    with patch("api.cli.read.time", Mock(sleep=Mock(side_effect=AssertionError))):
        assert has_code(muster("logs", "mine", "--follow")[1], "launch_job_waits", job="mine")


@pytest.mark.slow
def test_a_full_disk_under_the_output_changes_no_exit_code(home):
    assert muster("pause", "mine")[0] == 0
    command = [sys.executable, "-m", "api.cli", "launch", "--home", home]
    surplus = {"MA_NUM_HOSTS": "1", "RANK_ID": "1", "RANK_SIZE": "2", "ASCEND_DEVICE_ID": "1"}
    with Path("/dev/full").open("w") as full:
        run = partial(subprocess.run, command, stdout=full, stderr=full, cwd=ROOT, check=False)
        assert [run().returncode, run(env=os.environ | surplus).returncode] == [3, 0]
