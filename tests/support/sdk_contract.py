"""The SDK's contract suite, for the checkout and both wheels. It imports only `muster.client` and the standard library.

`python sdk_contract.py` runs every check against MUSTER_URL, which has the jobs of tests/support/api/two_jobs.py.
"""

import inspect
import os
import pickle
import subprocess
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_overloads, get_type_hints, is_typeddict

from muster import client as sdk


def misfits(value: Any, kind: Any, place: str = "answer") -> list[str]:
    """Return the parts of a value that do not match its type."""
    of = get_args(kind)
    if is_typeddict(kind):
        fields = get_type_hints(kind)
        if value is None or value.keys() != fields.keys():
            return [f"{place} is {value}, and should have {', '.join(fields)}"]
        return [found for name in fields for found in misfits(value[name], fields[name], f"{place}.{name}")]
    if get_origin(kind) in (Union, UnionType):
        each = [misfits(value, NoneType if one is Any else one, place) for one in of]
        return min(each, key=len)
    if get_origin(kind) in (list, dict) and isinstance(value, get_origin(kind)):
        inner = value.items() if isinstance(value, dict) else enumerate(value)
        return [found for key, item in inner for found in misfits(item, of[-1], f"{place}.{key}")]
    whole = {float: (float, int)}.get(kind, (kind,))
    is_right = value in of if get_origin(kind) is Literal else kind is Any or type(value) in whole
    return [] if is_right else [f"{place} is {value!r}, and not {kind}"]


def check_list_resources(client):
    overloads = get_overloads(sdk.Client.rows)
    assert overloads
    for overload in overloads:
        hints = get_type_hints(overload)
        (part,) = get_args(hints["part"])
        rows = client.rows("j1", part, **({"buckets": 1} if "buckets" in hints else {}))
        assert rows != [], part
        assert misfits(rows, hints["return"], part) == []


def check_jobs_drills_profiles_and_nodes(client):
    assert misfits(client.jobs(column=["metrics.loss"]), list[sdk.ListedJob]) == []
    assert misfits(client.edit_job("j1", note="baseline"), sdk.Job) == []
    done = client.job("j1")
    broken = client.job("j2")
    assert misfits(done["result"], sdk.Result) == misfits(broken["failure"], sdk.Failure) == []
    assert [len(node["jobs"]) for node in client.nodes()] == [1]
    assert misfits(client.nodes(), list[sdk.Node]) == []
    assert misfits(client.usage_history(), sdk.UsageHistory) == []
    assert [len(drill["strikes"]) for drill in client.drills("j1")] == [1]
    assert misfits(client.drills("j1"), list[sdk.Drill]) == []
    assert [profile["steps"] for profile in client.profiles("j1")] == [5]
    assert misfits(client.profiles("j1"), list[sdk.Profile]) == []
    assert pickle.loads(pickle.dumps(done)) == done


def check_submissions(client):
    spec = client.job("j1")["spec"]
    assert misfits(client.submit(spec), sdk.Submission) == []
    assert misfits(client.submit(spec, dry_run=True), sdk.DryRun) == []


def catch(function, *arguments):
    try:
        function(*arguments)
    except Exception as error:  # noqa: BLE001
        return error
    raise AssertionError(f"{function} raised nothing")


def collect_errors(client):
    """Return one exception of each class that the SDK raises."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "a\nb.py").touch()
        unpackable = catch(client.upload, Path(folder))
        unreachable = catch(sdk.Client.of_home, Path(folder))
    return [catch(client.job, "j0"), unreachable, unpackable, catch(sdk.changed, {}, ["micro_batch_size=0"])]


def check_pickling(client):
    errors = collect_errors(client)
    assert [type(error).__name__ for error in errors] == ["MusterError", "NotReachable", "BundleError", "AliasError"]
    for error in errors:
        copy = pickle.loads(pickle.dumps(error))
        assert (type(copy), copy.args, vars(copy)) == (type(error), error.args, vars(error))
    assert pickle.loads(pickle.dumps([sdk.Job, sdk.read_spec])) == [sdk.Job, sdk.read_spec]


def check_source(_):
    assert all(f"class {kind.__name__}(" in inspect.getsource(kind) for kind in (sdk.Client, sdk.MusterError, sdk.Job))


def fetch_job(job):
    with sdk.Client(os.environ["MUSTER_URL"], os.environ["MUSTER_TOKEN"]) as client:
        return client.job(job)


def check_other_processes(client):
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:
        assert pool.submit(fetch_job, "j1").result()["id"] == "j1"
        error = pool.submit(fetch_job, "j0").exception()
    assert (type(error), error.status) == (sdk.MusterError, 404)
    without_import = "import pickle, sys; pickle.load(sys.stdin.buffer)"
    subprocess.run([sys.executable, "-c", without_import], input=pickle.dumps(collect_errors(client)), check=True)


RESPONSE_CHECKS = (check_list_resources, check_jobs_drills_profiles_and_nodes, check_submissions, check_pickling)
"""The checks that need no other process."""

if __name__ == "__main__":
    with sdk.Client(os.environ["MUSTER_URL"], os.environ["MUSTER_TOKEN"]) as connected:
        for check in (*RESPONSE_CHECKS, check_source, check_other_processes):
            check(connected)
