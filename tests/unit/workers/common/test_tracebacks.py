"""Tracebacks omit Muster's frames for a user's error, and keep them for Muster's own."""

import linecache
import logging
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from workers.common.error_text import format_traceback, log_error, summarize
from workers.common.errors import LossNotFinite, ProgramError, WireError
from workers.common.wire.message_codes import encode_text
from workers.common.wire.protocol import speeds_in
from workers.compute.script import running
from workers.rank.rank_main import LogFormatter

OWN = str(Path(summarize.__code__.co_filename).parents[1] / "caller.py")
NAMES = {"ProgramError": ProgramError, "LossNotFinite": LossNotFinite, "WireError": WireError}
NAMES |= {"speeds_in": speeds_in, "encode_text": encode_text}
WRAPS = "try:\n    user()\nexcept Exception as error:\n    raise ProgramError('build raised') from error"


@pytest.fixture(autouse=True)
def no_debugging(monkeypatch):
    monkeypatch.delenv("MUSTER_DEBUG", raising=False)


def catch(user, own="user()"):
    """Return the error of `own`, which runs as Muster's code and may call `user`, which runs as the job's."""
    names = NAMES | {"user": lambda: exec(compile(user, "/job/program.py", "exec"), names)}
    exec(compile("def call(function): function()", OWN, "exec"), names)
    with pytest.raises(Exception) as caught:  # noqa: PT011
        exec(compile(own, OWN, "exec"), names)
    return caught.value.with_traceback(caught.value.__traceback__.tb_next)


def list_files(text):
    return [Path(file).name for file in re.findall(r'File "(.+?)"', text) if file != __file__]


@pytest.mark.parametrize(
    ("user", "own", "files"),
    [
        ("1 / 0", "user()", ["program.py"]),
        ("1 / 0", WRAPS, ["program.py"]),
        ("call(lambda: 1 / 0)", "user()", ["program.py", "program.py"]),
        ("import importlib; importlib.import_module('no_such_module')", WRAPS, ["program.py"]),
        ("import fractions; fractions.Fraction(1, 0)", "user()", ["program.py", "fractions.py"]),
        ("encode_text(1)", "user()", ["program.py"]),  # Muster refuses an argument
        ("try:\n    call(lambda: 1 / 0)\nfinally:\n    [][0]", "user()", ["program.py"] * 3),
        ("def f(:", WRAPS, ["program.py"]),
    ],
)
def test_a_users_error_shows_only_user_and_library_frames(user, own, files):
    assert list_files(format_traceback(catch(user, own), "/job")) == files


@pytest.mark.parametrize(
    ("user", "own"),
    [
        ("", "{}['key']"),
        ("", "import fractions; fractions.Fraction(1, 0)"),
        ("speeds_in(5)", "user()"),  # Muster crashes below the user's frame
        ("raise WireError('bad frame')", "user()"),
    ],
)
def test_an_internal_error_keeps_all_frames(user, own):
    assert list_files(format_traceback(catch(user, own), "/job"))[0] == "caller.py"


def test_an_undefined_name_in_a_graph_gets_the_line_that_reads_it(tmp_path):
    sources = {
        "constants.py": "scale = 2\ndef double(x):\n    return x * scale\n",
        "data.txt": "not ( Python",
        "net.py": "class Net:\n    def __init__(self, scale):\n        self.scale = scale\n"
        "    def construct(self, x):\n        return x * scale\n",
    }
    for name, source in sources.items():
        (tmp_path / name).write_text(source)
        linecache.getlines(str(tmp_path / name))
    message = "The name 'scale' is not defined, or not supported in graph mode."
    error = catch("", f"(_ for _ in ()).throw(NameError({message!r}))")
    frame = f"# In file {tmp_path}/net.py:5\n        return x * scale"
    assert format_traceback(error, tmp_path) == f"NameError: {message}\n{frame}\n"


def test_a_compiler_error_in_user_code_shows_only_user_frames_of_the_graph():
    own, users = (f"# 0 In file {file}:8, 1~5\n    f(x)\n    ^~~~\n" for file in (OWN, "/job/program.py"))
    message = f"shapes differ\n{own}{users}"
    error = catch("", f"(_ for _ in ()).throw(ValueError({message!r}))")  # like native code, not by `raise`
    assert format_traceback(error, "/job") == f"ValueError: shapes differ\n{users}\n"


def test_an_elastic_scripts_copy_of_the_code_is_the_users():
    error = catch("exec(compile('1 / 0', '/scratch/script-a_1/up/up/files/train.py', 'exec'))")
    assert list_files(format_traceback(error, "/code")) == ["train.py"]


@pytest.mark.parametrize(("module", "is_users"), [("nn/loss/loss.py", True), ("ops/function/math_func.py", False)])
def test_a_compiler_error_without_user_frames_is_the_users_if_a_builtin_cell_failed(module, is_users):
    frames = "".join(f"# 0 In file {file}:8, 1~5\n    f(x)\n" for file in (OWN, f"/lib/mindspore/{module}"))
    message = f"wrong label type\n{frames}"
    text = format_traceback(catch("", f"(_ for _ in ()).throw(TypeError({message!r}))"), "/job")
    assert module in text
    assert (OWN not in text) == is_users


def test_a_diverged_loss_has_no_traceback_unless_debugging(capsys, monkeypatch):
    error = catch("", "raise LossNotFinite('the loss is nan')")
    assert (log_error(error, "/job"), capsys.readouterr().err) == ("", "the loss is nan\n")
    monkeypatch.setenv("MUSTER_DEBUG", "1")
    assert list_files(format_traceback(error, "/job")) == ["caller.py"]


@pytest.mark.parametrize(("source", "files"), [("def f(:", ["train.py"]), ("x = 1\n1 / 0", ["train.py"]), (None, [])])
def test_a_script_fails_as_in_plain_python(source, files, tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text(source or "")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(running, "sys", SimpleNamespace(modules={}, path=[""]))
    with pytest.raises((SyntaxError, ZeroDivisionError, ModuleNotFoundError)) as caught:
        running.run(["train.py"] if source else ["-m", "no_such_module"], tmp_path)
    assert list_files(format_traceback(caught.value, tmp_path, is_script=True)) == files


def test_a_logged_fallback_shows_only_user_frames():
    error = catch("1 / 0")
    record = logging.makeLogRecord({"msg": "falling back", "exc_info": (type(error), error, error.__traceback__)})
    assert list_files(LogFormatter("/job").format(record)) == ["program.py"]
