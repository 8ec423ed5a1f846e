"""The connections and programs of an own loop, which a fast-forward repeats.

Values that Python has read are true in a fast-forward, so a tracker only gets old steps again. A file that MindSpore
writes has meaningless tensors, and must not leave the view. Python has no audit event for sending on a socket, so a
script that both connects and reads such a file as bytes is assumed to upload it.
"""

import contextlib
import glob
import os
import re
import shlex
import shutil
import socket
import sys
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

from workers.common.errors import UnfitNode
from workers.common.messages.compact import compact
from workers.overlay.view import accepts_view
from workers.snapshot.keeping import resolve_target
from workers.snapshot.saves import MINDSPORE_SUFFIXES

TENSOR_SUFFIXES = (*MINDSPORE_SUFFIXES, ".mindir", ".onnx", ".air")
SOCKET_EVENTS = frozenset({"socket.connect", "socket.sendto", "socket.sendmsg"})
MUSTER_FOLDER = f"{Path(__file__).parents[2]}/"
"""Stands for Muster's package, which gives up its name if the script has a package named `workers`."""
OWN_PACKAGES = "mindspore", MUSTER_FOLDER
HOOK_FILES = frozenset(str(Path(__file__).with_stem(stem)) for stem in ("outside_calls", "changes", "observer"))
SHELLS = frozenset({"sh", "bash", "dash"})
QUERIES = frozenset({"npu-smi", "nvidia-smi", "ldconfig", "fc-list"})
"""Programs that change no file, even if they ignore the view."""
LOCAL_PROGRAMS = re.compile(
    r"\[|awk|cat|cd|chmod|clear|convert|cp|cut|date|df|dot|du|echo|false|ffmpeg|free|grep|gs|gzip|head|hostname|ln|ls"
    r"|lscpu|md5sum|mkdir|mv|nproc|printf|ps|pwd|rm|rmdir|sed|sha256sum|sleep|sort|sync|tail|tar|tee|test|top|touch|tr"
    r"|true|uname|uptime|wc|which|zip"
)
"""Programs that upload nothing."""
FILE_OPTION = re.compile(r"(^|=|^-\w+)[@<]|^-[a-zA-Z]*[TK]|^--(upload-file|config|post-file|body-file)")
"""The options with which curl and wget send a file."""
REDIRECTIONS = {">": "write", ">>": "append"}
Command = list[str]


def find_caller() -> str:
    """Return the package that has caused the current audit event, possibly through the standard library."""
    frame: Any = sys._getframe()
    while frame := frame.f_back:
        module = str(frame.f_globals.get("__name__"))
        package = module.partition(".")[0]
        is_hook = frame.f_code.co_filename in HOOK_FILES or module.endswith(".snapshot.streams")
        if not is_hook and package not in sys.stdlib_module_names:
            return MUSTER_FOLDER if frame.f_code.co_filename.startswith(MUSTER_FOLDER) else package
    return ""


def parse_commands(event: str, args: tuple[Any, ...]) -> list[Command]:
    """Return the words of each simple command that an audit event starts."""
    words = ["sh", "-c", args[0]] if event == "os.system" else [args[0], *list(args[1])[1:]]
    return list(_split_command(list(map(os.fsdecode, words))))


def _split_command(words: Command) -> Iterator[Command]:
    if Path(words[0]).name not in SHELLS or len(words) < 3 or words[1] != "-c":
        yield words
        return
    lexer = shlex.shlex(re.sub(r"\d?>&\d", "", words[2]).replace("\n", ";"), posix=True, punctuation_chars="();|&`>")
    lexer.whitespace_split = True
    try:
        tokens = [*lexer, ";"]
    except ValueError:  # an open quotation
        yield words
        return
    command: Command = []
    for token in tokens:
        if token and not token.strip("();|&`"):
            yield from _split_command(command) if command else ()
            command = []
        elif command or "=" not in token:  # not an assignment to a variable
            command.append(token)


def list_changes(commands: Sequence[Command], folder: str) -> Iterator[tuple[str, ...]]:
    """Yield the changes of common shell commands: ("copy" or "move", source, target), or a kind and its path."""
    new_folders: set[Path] = set()
    for command in commands:
        program = Path(command[0]).name
        words = [(before, word) for before, word in pairwise(command) if not re.search(r"^[->]|\$", word)]
        yield from ((REDIRECTIONS[sign], os.path.join(folder, word)) for sign, word in words if sign in REDIRECTIONS)
        patterns = [os.path.join(folder, word) for before, word in words if before not in REDIRECTIONS]
        is_known = program in ("cd", "cp", "mv", "ln", "mkdir", "rm", "rmdir", "touch", "tee")
        paths = [path for pattern in patterns for path in glob.glob(pattern) or [pattern]] if is_known else []
        if program == "cd" and paths:
            folder = paths[0]
        elif program in ("cp", "mv", "ln") and paths:
            *sources, target = paths
            for source in sources:
                is_folder = Path(target).is_dir() or Path(target) in new_folders
                is_into = is_folder and not (program == "ln" and Path(target).is_symlink())
                place = os.path.join(target, Path(source).name) if is_into else target
                yield {"cp": "copy", "mv": "move", "ln": "link"}[program], source, place
        elif program == "mkdir":
            new_folders.update(map(Path, paths))
            yield from (("create", str(each)) for path in map(Path, paths) for each in (*path.parents, path))
        elif program in ("rm", "rmdir", "touch", "tee"):
            yield from (("remove" if program.startswith("rm") else "append", path) for path in paths)


class OutsideCalls:
    """What the script has done outside its process."""

    def __init__(self) -> None:
        self.has_calls = False
        self.is_training = False
        self.problem = ""
        """Why a fast-forward must not repeat these calls."""
        self._has_connected = False
        self._tensor_files: set[str] = set()
        self._has_other_names = False
        """Whether one of them has another suffix. Until then, reading a sample costs no system call."""
        self._read = ""

    def observe_change(self, path: str, source: str = "") -> None:
        """Note a file that the script writes, copies or moves."""
        if self.is_training and (path.endswith(TENSOR_SUFFIXES) or source in self._tensor_files):
            self._has_other_names |= not path.endswith(TENSOR_SUFFIXES)
            self._tensor_files.add(path)

    def observe_read(self, target: Any) -> None:
        """Note a file that is opened for reading, unless MindSpore loads it or `shutil` copies it."""
        if not self._tensor_files or self._read or not isinstance(target, str | bytes | os.PathLike):
            return
        name = os.path.basename(os.fsdecode(target))
        is_candidate = name.endswith(TENSOR_SUFFIXES) or self._has_other_names
        if is_candidate and resolve_target(target, follows_link=True) in self._tensor_files:
            self._read = "" if _is_copying() or find_caller() in (*OWN_PACKAGES, "safetensors") else name
            self._check_upload()

    def observe_socket(self, connection: socket.socket) -> None:
        """Note a connection or a datagram. Unix sockets connect the script's own processes."""
        if not self._has_connected and connection.family != socket.AF_UNIX and find_caller() not in OWN_PACKAGES:
            self.has_calls = True
            self._has_connected = True
            self._check_upload()

    def _check_upload(self) -> None:
        if self._read and self._has_connected:
            self.problem = self.problem or compact("heard_resume_uploads_file", self._read)

    def observe_commands(self, commands: Sequence[Command]) -> None:
        """Note the script's programs. Those of its start see no meaningless tensors, and a rerun repeats them too."""
        self.has_calls = True
        for command in commands if self.is_training else ():
            if self._is_unsafe(command):
                self.problem = self.problem or compact("heard_resume_runs_program", Path(command[0]).name)

    def _is_unsafe(self, command: Command) -> bool:
        name = Path(command[0]).name
        if name in QUERIES:
            return False
        is_message = name in ("curl", "wget") and not any(map(FILE_OPTION.search, command[1:]))
        if self._tensor_files and not (LOCAL_PROGRAMS.fullmatch(name) or is_message):
            return True
        with contextlib.suppress(UnfitNode):  # `enter_view` reports it
            return (program := shutil.which(command[0])) is not None and not accepts_view(program)
        return False


def _is_copying() -> bool:
    frame: Any = sys._getframe()
    while (frame := frame.f_back) and frame.f_code is not shutil.copyfile.__code__:
        pass
    return frame is not None
