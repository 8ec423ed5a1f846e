"""The reference run of a generated script, in one plain process or under msrun."""

from contextlib import closing
from datetime import timedelta

from benchmarks.peers import msrun
from tests.elastic.generated.interpreter import start_python
from tests.elastic.generated.outputs import PRINTED, average_entries, parse_files, parse_printed, read_folder

TIMEOUT = timedelta(minutes=5)
ABSOLUTE = "absolute"
"""The folder that a run passes as `--output`, and the prefix of its files."""


class PlainFailed(Exception):
    """The generator has written a script that does not run in plain MindSpore."""


def prepare_folder(script, folder):
    """Write the script and an earlier run's file, and return the folder of the code."""
    code = folder / "code"
    code.mkdir(parents=True)
    for name, text in script.list_files().items():
        (code / name).write_text(text)
    earlier = folder / ABSOLUTE / "worker_0"
    earlier.mkdir(parents=True)
    (earlier / "earlier.txt").write_text("from an earlier run\n")
    return code


def run_plain(script, folder):
    """Return the Outputs of worker 0, with the mean over the workers for each number."""
    return read_outputs(*run_workers(script, folder))


def run_workers(script, folder):
    """Return the folder of the run that has succeeded, and the logs of its workers."""
    if not script.is_sharded:
        code = prepare_folder(script, folder)
        run_python(["train.py", "--output", folder / ABSOLUTE], code)
        return folder, [folder / "output.log"]
    for attempt in range(1, msrun.TRIES):  # MCCL's first all-reduce occasionally times out
        try:
            return run_msrun(script, folder / f"attempt-{attempt}")
        except PlainFailed:
            continue
    return run_msrun(script, folder / "last-attempt")


def run_msrun(script, folder):
    code = prepare_folder(script, folder)
    *command, _, _ = msrun.msrun_command(code / "train.py", 2, ["--output", folder / ABSOLUTE], folder, TIMEOUT)
    run_python(command, code)
    return folder, [folder / "logs" / f"worker_{worker}.log" for worker in range(2)]


def run_python(arguments, code):
    with (code.parent / "output.log").open("wb") as log:
        child = start_python(arguments, code, log.fileno(), {})
    with closing(child.server):
        status = child.wait(TIMEOUT)
    if status != 0:
        ending = "timed out" if status is None else f"exited with code {status}"
        raise PlainFailed(
            f"{ending}\n{(code.parent / 'output.log').read_text()[-2000:]}\n{msrun.log_tail(code.parent)}"
        )


def read_outputs(folder, logs):
    files = read_folder(folder / "code") | read_folder(folder / "results", ".parent/results/")  # as in an export
    outputs = parse_files(files | read_folder(folder / ABSOLUTE, f"{ABSOLUTE}/"))
    printed = [parse_printed(log.read_text()) for log in logs]
    own = {name: entries for name, entries in outputs.items() if "worker_1" not in name}
    means = {
        name: average_entries(entries, outputs.get(name.replace("worker_0", "worker_1"), entries))
        for name, entries in own.items()
    }
    return means | {PRINTED: average_entries(printed[0], printed[-1])}
