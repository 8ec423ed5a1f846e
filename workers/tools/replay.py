"""A replay on one rank of this machine. Unlike the ranks of a local run, it shares the terminal, which pdb needs."""

import json
import os
import secrets
import socket
import subprocess
import sys
import zipfile
from pathlib import Path

import msgspec

from workers.common import entry_points
from workers.common.jobfolder.bundle import unpack
from workers.common.local_spec import LocalFailed, assign_device, read_secrets, validate, work_of
from workers.common.messages.reason import Json
from workers.common.storage.artifacts.replays import list_reports
from workers.common.storage.checkpoints.lineage import read_summaries
from workers.common.storage.folder import FolderStorage
from workers.common.wire import frames
from workers.common.wire.protocol import Member, Plan, Restore, Work, encode
from workers.common.wire.reports import RankReport
from workers.data.cache import FOLDER_VARIABLE, find_cache_root
from workers.data.files.uploaded import install_data
from workers.host.environment import environment
from workers.local import Told, local_python


def replay_archive(archive: Path, on_report: Told, *, debugs: bool) -> Json:
    """Replay an archive of `Client.replay_inputs` in its folder. Return the report, or raise LocalFailed."""
    scratch = archive.parent
    with zipfile.ZipFile(archive) as files:
        files.extractall(scratch / "storage")
        spec = validate(json.loads(files.read("spec.json")))
    archive.unlink()
    storage = FolderStorage(scratch / "storage")
    code = unpack(storage, spec.bundle, scratch / "code")
    install_data(storage, spec.data, code, None, lambda count: None)
    work = work_of(spec, code, 0, str(scratch / "storage"))
    work = msgspec.structs.replace(
        work, data=spec.data, secrets=read_secrets(spec), replay="debug" if debugs else "check"
    )
    outer = os.environ | assign_device(work.device, 0, work.device_share, os.environ)
    env = environment(outer | {FOLDER_VARIABLE: str(find_cache_root())}, work.environment, "replay", work.device)
    host_end, rank_end = socket.socketpair()
    command = [local_python(spec, code, scratch), "-m", entry_points.PROGRAM_RANK.module, str(rank_end.fileno())]
    # The rank exits when its channel closes. Its output must not mix with a JSON report.
    with subprocess.Popen(command, cwd=scratch, env=env, pass_fds=[rank_end.fileno()], stdout=sys.stderr), host_end:
        rank_end.close()
        report = _drive(host_end, work, len(read_summaries(storage, work.job)) + 1, on_report)
    if report.result is None:
        raise LocalFailed(report.failure.summary if report.failure else "the rank ended without a result")
    return list_reports(storage, str(spec.replay_of))[0]


def _drive(channel: socket.socket, work: Work, below: int, on_report: Told) -> RankReport:
    """Send the rank its work and its plan, and return its last report."""
    frames.send_frame(channel, encode(work))
    report = RankReport()
    while (frame := frames.read_frame(channel)) is not None:
        message = frames.unpack(frame)
        if not isinstance(message, RankReport):
            continue
        if message.state == "ready" and report.state != "ready":
            member = Member(0, 0, message.address, 0, work.shards)
            plan = Plan(work.job, 1, 1, (member,), secrets.token_hex(32), Restore(below))
            frames.send_frame(channel, encode(plan))
        report = message
        on_report(report)
    return report
