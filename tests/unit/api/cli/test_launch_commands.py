"""Launch commands in job specs and on the command line."""

import shlex

import pytest

from tests.support.messages import pattern
from workers.common.jobfolder.jobfile import spec_from_command
from workers.common.spec.model import JobSpec
from workers.common.spec.validation import SpecDraft

BASE = {"name": "s", "bundle": "0" * 64}


@pytest.mark.parametrize(
    ("command", "script", "ranks", "fields"),
    [
        ("./train.py -m 3 -u", "train.py -m 3 -u", 1, {}),
        ("lr=0.1.py a.py", "lr=0.1.py a.py", 1, {}),
        ("python3 -u train.py 'a b'", "train.py 'a b'", 1, {}),
        ("-m pkg.train -m x", "-m pkg.train -m x", 1, {}),
        ("python -umpkg.train", "-m pkg.train", 1, {}),
        ("python -W ignore -Werror a.py", "a.py", 1, {"environment": {"PYTHONWARNINGS": "ignore,error"}}),
        ("env C=b.py PYTHONPATH=src python a.py", "a.py", 1, {"environment": {"C": "b.py", "PYTHONPATH": "src"}}),
        ("/opt/ms/bin/python3.11 a.py", "a.py", 1, {"python": "/opt/ms/bin/python3.11"}),
        ("msrun --worker_num=4 --local_worker_num 2 --join=True a.py --worker_num=3", "a.py --worker_num=3", 4, {}),
        ("msrun --worker_num 2 python -m pkg.train", "-m pkg.train", 2, {}),
        ("msrun a.py", "a.py", 8, {}),
    ],
)
def test_command_expands_to_spec_fields(command, script, ranks, fields):
    spec = JobSpec.model_validate(BASE | {"script": command})
    assert (spec.script, spec.ranks.initial, spec.ranks.min) == (shlex.split(script), ranks, ranks)
    assert (spec.environment, spec.python) == (fields.get("environment", {}), fields.get("python"))
    assert JobSpec.model_validate(spec.model_dump()) == spec


@pytest.mark.parametrize(
    ("command", "fields", "problem"),
    [
        ("torchrun a.py", {}, "cannot launch 'torchrun'"),
        ("python -c pass", {}, "Python option -c is not supported"),
        ("bash -c 'python a.py'", {}, "no script or module"),
        ("python 'a.py", {}, "No closing quotation"),
        ("msrun --worker_num=4 a.py", {"ranks": {"initial": 2}}, "implies ranks.initial=4"),
        ("A=1 python a.py", {"environment": {"A": "2"}}, "implies environment.A=1"),
        ("OMP_NUM_THREADS=4 python a.py", {}, "OMP_NUM_THREADS is set by Muster"),
        ("venv/bin/python a.py", {}, "absolute interpreter path"),
    ],
)
def test_invalid_command_gives_exactly_one_error(command, fields, problem):
    (error,) = SpecDraft.of(BASE | {"script": command} | fields).errors
    assert problem in error["problem"]


def test_command_line_keeps_its_working_directory(tmp_path, monkeypatch):
    (tmp_path / "tools").mkdir()
    (tmp_path / "tools/train.py").touch()
    monkeypatch.chdir(tmp_path)
    spec, folder = spec_from_command([f"PYTHONPATH={tmp_path}/src:/x", "env/python", "tools/train.py"], 2, None)
    assert (spec["script"], spec["environment"], folder) == (["tools/train.py"], {"PYTHONPATH": "src:/x"}, tmp_path)
    assert spec["python"] == str(tmp_path / "env/python")
    assert spec_from_command(["tools/train.py"], None, None)[1] == tmp_path / "tools"
    with pytest.raises(ValueError, match="to 4, but the job sets it to 2"):
        spec_from_command(["msrun", "--worker_num=4", "tools/train.py"], 2, None)


def test_a_shell_script_is_refused_with_a_hint(tmp_path):
    (tmp_path / "start.sh").write_text("python train.py")
    with pytest.raises(ValueError, match=pattern("command_shell_script")):
        spec_from_command(["bash", str(tmp_path / "start.sh")], None, None)
    with pytest.raises(FileNotFoundError):
        spec_from_command([str(tmp_path / "missing.sh")], None, None)
