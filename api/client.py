"""How does Python code talk to Muster? The SDK: each method is one request, answers are plain JSON values.

What stands in them is written in answers.py and job_rows.py. It must not convert them.
"""

import math
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Literal, Self, overload
from urllib.parse import quote

import httpx

from service.control.state.phases import TERMINAL
from service.settings import load_settings, read_token
from workers.jobfolder.jobfile import changed, of_script, read_spec, with_field
from workers.jobfolder.packing import Choice, choose

# By relative names, which editors follow in a checkout and in the installed package.
from .answers import (
    Drill,
    DryRun,
    Failure,
    Fault,
    Job,
    JobOnNode,
    JobWish,
    Node,
    NodeWish,
    Part,
    Phase,
    Profile,
    Result,
    Strike,
    Submission,
)
from .connection import NEWS_SECONDS, Connection, MusterError, NotReachable, is_away
from .job_rows import (
    Advice,
    Checkpoint,
    Epoch,
    Event,
    Generation,
    LayoutChoice,
    Line,
    Newcomer,
    Point,
    Rank,
    Stretch,
)

__all__ = [
    "Advice", "Checkpoint", "Client", "Drill", "DryRun", "Epoch", "Event", "Failure", "Fault", "Generation", "Job",
    "JobOnNode", "JobWish", "LayoutChoice", "Line", "MusterError", "Newcomer", "Node", "NodeWish", "NotReachable",
    "Part", "Phase", "Point", "Profile", "Rank", "Result", "Stretch", "Strike", "Submission", "changed", "of_script",
    "read_spec", "with_field",
]  # fmt: skip
"""What programs get of `muster.client`."""

Json = dict[str, Any]
AWAY_SECONDS, RETRY_SECONDS = 120.0, 0.5
"""For how long a watched API may be away, and what lies between two attempts."""


class Client(Connection):
    """A connection to one Muster."""

    @classmethod
    def of_home(cls, home: Path, role: str = "operator") -> Self:
        """Connect to the Muster that is up in a home folder. NotReachable when none is."""
        try:
            return cls(load_settings(home).url, read_token(home, role))
        except FileNotFoundError as error:
            raise NotReachable(f"nothing is up in {home}; start it with `muster up`") from error

    def is_ready(self) -> bool:
        """Say whether the API answers and a controller leads."""
        try:
            return self._http.get("/readyz").status_code == 200
        except httpx.HTTPError:
            return False

    def upload(self, folder: Path) -> str:
        """Upload a code folder as a bundle; return its digest. BundleError when it cannot be one."""
        return self._upload(choose(folder))

    def _upload(self, choice: Choice) -> str:
        digest, data = choice.pack()
        self._call("PUT", f"/v1/bundles/{digest}", content=data, headers={"Content-Type": "application/zip"})
        return digest

    @overload
    def submit(self, spec: Json, code: Path | None = None, dry_run: Literal[False] = False) -> Submission: ...
    @overload
    def submit(self, spec: Json, code: Path | None = None, dry_run: bool = False) -> Submission | DryRun: ...
    def submit(self, spec: Json, code: Path | None = None, dry_run: bool = False) -> Any:
        """Submit a spec, its code folder uploaded first; returns {id, spec, warnings}.

        An answer that was lost on the way is asked for again, which makes no second job.
        """
        choice = None if code is None else choose(code)
        if choice is not None:
            spec = spec | {"bundle": self._upload(choice)}
        done = self._once("/v1/jobs", json=spec, params={"dry_run": dry_run})
        return done if choice is None else done | {"warnings": [*choice.doubts(), *done["warnings"]]}

    def run(self, script: Path, *arguments: str, ranks: int = 1, code: Path | None = None, **fields: Any) -> Submission:
        """Run a MindSpore script as it is on so many ranks, with its folder, or `code`. `fields`: more of the spec."""
        spec, folder = of_script(script, arguments, ranks, code)
        return self.submit(spec | fields, folder)

    @overload
    def clone(self, job: str, changes: Json, dry_run: Literal[False] = False) -> Submission: ...
    @overload
    def clone(self, job: str, changes: Json, dry_run: bool = False) -> Submission | DryRun: ...
    def clone(self, job: str, changes: Json, dry_run: bool = False) -> Any:
        """Submit a job's spec again with other values for some fields (None: as if not given); as `submit`."""
        return self._once(f"{_path(job)}/clone", json=changes, params={"dry_run": dry_run})

    def jobs(self, limit: int = 100, **filters: Any) -> list[Job]:
        """Return the newest jobs that fit the filters of GET /v1/jobs, at most `limit`, over as many pages."""
        found: list[Job] = []
        cursor: str | None = ""
        while cursor is not None and len(found) < limit:
            query = filters | {"limit": min(1000, limit - len(found)), "cursor": cursor}
            page = self._call("GET", "/v1/jobs", params=query)
            found, cursor = found + page["jobs"], page["next"]
        return found

    def job(self, job: str) -> Job:
        """Return one job."""
        found: Job = self._call("GET", f"{_path(job)}")
        return found

    def watch(self, job: str, limit: float | None = None, every: float = math.inf) -> Iterator[Job]:
        """Yield the job now and after each change, until it has ended. TimeoutError after `limit` seconds.

        After `every` seconds without a change it comes again: when a controller last looked is news, too.

        An API that is away for a while, once it has answered, is waited for: the job goes on without it.
        """
        etag, until, heard = "", math.inf if limit is None else time.monotonic() + limit, -math.inf
        while True:
            left = until - time.monotonic()
            if left <= 0:
                raise TimeoutError(f"job {job} did not end within {limit:g} s")
            wait, known = min(NEWS_SECONDS, left, every), {"If-None-Match": f'"{etag}"'}
            try:
                answer = self._send("GET", f"{_path(job)}", params={"wait": wait}, headers=known)
            except (NotReachable, MusterError) as error:
                if not is_away(error) or time.monotonic() - heard > AWAY_SECONDS:
                    raise
                time.sleep(RETRY_SECONDS)
                continue
            heard = time.monotonic()
            if answer.status_code == 304:
                etag = etag if every == math.inf else ""
                continue
            found: Job = answer.json()
            yield found
            if found["phase"] in TERMINAL:
                return
            etag = found["etag"]

    def wait(self, job: str, limit: float = 3600) -> Job:
        """Wait for the job's end and return it. TimeoutError after `limit` seconds."""
        for found in self.watch(job, limit):
            if found["phase"] in TERMINAL:
                return found
        raise AssertionError("watch ends with a terminal job")

    def scale(self, job: str, ranks: int | Literal["auto"]) -> Job:
        """Pin the number of ranks, or "auto"."""
        found: Job = self._call("POST", f"{_path(job)}/scale", json={"ranks": ranks})
        return found

    def layout(self, job: str, **layout: int | str) -> Job:
        """Spread the network otherwise over the ranks: `tensor`, `stages`, `optimizer`, `schedule`; by default 1."""
        found: Job = self._call("POST", f"{_path(job)}/layout", json=layout)
        return found

    def leave(self, job: str, rank: int) -> Job:
        """Ask one rank to leave in order; another one starts in its stead."""
        found: Job = self._call("POST", f"{_path(job)}/ranks/{rank}/leave")
        return found

    def wish(self, job: str, what: JobWish) -> Job:
        """Ask for one of: pause, resume, checkpoint, cancel."""
        found: Job = self._call("POST", f"{_path(job)}/{what}")
        return found

    def checkpoint(self, job: str, drill: int | None = None) -> Job:
        """Request a checkpoint. With `drill`, the event attributes it to that fire drill."""
        found: Job = self._call("POST", f"{_path(job)}/checkpoint", params={} if drill is None else {"drill": drill})
        return found

    def cancel(self, job: str) -> Job:
        """End the job."""
        return self.wish(job, "cancel")

    @overload
    def rows(self, job: str, part: Literal["generations"]) -> list[Generation]: ...
    @overload
    def rows(self, job: str, part: Literal["ranks"]) -> list[Rank]: ...
    @overload
    def rows(self, job: str, part: Literal["layouts"], **query: Any) -> list[LayoutChoice]: ...
    @overload
    def rows(self, job: str, part: Literal["advice"]) -> list[Advice]: ...
    @overload
    def rows(self, job: str, part: Literal["newcomers"]) -> list[Newcomer]: ...
    @overload
    def rows(self, job: str, part: Literal["events"], **query: Any) -> list[Event]: ...
    @overload
    def rows(self, job: str, part: Literal["metrics"], *, buckets: int, **query: Any) -> list[Stretch]: ...
    @overload
    def rows(self, job: str, part: Literal["metrics"], **query: Any) -> list[Point]: ...
    @overload
    def rows(self, job: str, part: Literal["logs"], **query: Any) -> list[Line]: ...
    @overload
    def rows(self, job: str, part: Literal["checkpoints"]) -> list[Checkpoint]: ...
    @overload
    def rows(self, job: str, part: Literal["epochs"]) -> list[Epoch]: ...
    def rows(self, job: str, part: Part, **query: Any) -> list[Any]:
        """Return what a job has many of."""
        found: list[Any] = self._call("GET", f"{_path(job)}/{part}", params=query)["items"]
        return found

    def export(self, job: str, target: Path, ckpt: bool = False, raw: bool = False) -> None:
        """Write a job's archive to a file. With `raw`, the weights are as stored, with slices not merged."""
        query = {"ckpt": ckpt} | ({"raw": True} if raw else {})  # older servers reject unknown parameters
        answer = self._send("GET", f"{_path(job)}/export", params=query, timeout=None)
        target.write_bytes(answer.content)

    def weights(self, job: str, target: Path, network: int | None = None) -> None:
        """Write a job's newest weights as safetensors. `network` selects one of a script's networks, from 0."""
        query = {} if network is None else {"network": network}
        target.write_bytes(self._send("GET", f"{_path(job)}/weights", params=query, timeout=None).content)

    def link(self) -> str:
        """Return a URL that opens the page once, within two minutes."""
        return f"{self._http.base_url}".rstrip("/") + str(self._call("POST", "/v1/links")["path"])

    def nodes(self) -> list[Node]:
        """Return the cluster's nodes."""
        found: list[Node] = self._call("GET", "/v1/nodes")["items"]
        return found

    def drill(self, job: str, faults: Sequence[Fault], **options: Any) -> Drill:
        """Begin a fire drill; options: count, seed, twin. `drills` shows how it goes."""
        found: Drill = self._call("POST", f"{_path(job)}/drill", json={"faults": faults} | options)
        return found

    def drills(self, job: str) -> list[Drill]:
        """Return the job's fire drills, the oldest first."""
        found: list[Drill] = self._call("GET", f"{_path(job)}/drills")["items"]
        return found

    def profile(self, job: str, steps: int = 5) -> Profile:
        """Have all ranks of a running job record its next steps; `profiles` says when it is done."""
        found: Profile = self._call("POST", f"{_path(job)}/profile", json={"steps": steps})
        return found

    def profiles(self, job: str) -> list[Profile]:
        """Return the job's newest profiles, the oldest first."""
        found: list[Profile] = self._call("GET", f"{_path(job)}/profiles")["items"]
        return found

    def trace(self, job: str, profile: int, target: Path) -> None:
        """Write a profile's timeline to a file, in Chrome's trace format."""
        target.write_bytes(self._send("GET", f"{_path(job)}/profiles/{profile}", timeout=None).content)

    def wish_node(self, node: str, what: NodeWish, reason: str = "", deadline: float | None = None) -> list[Node]:
        """Ask for one of: drain (by `deadline` seconds from now), cordon, uncordon; return the nodes.

        `node`: its id or name, or how its id begins.
        """
        body = None if what == "uncordon" else {"reason": reason, "deadline": deadline}
        found: list[Node] = self._call("POST", f"/v1/nodes/{quote(node, safe='')}/{what}", json=body)["items"]
        return found


def _path(job: str) -> str:
    """Return the path of a job; an id from a shell may hold anything, and must not lead elsewhere."""
    if not job:
        raise ValueError("say a job's id")
    return f"/v1/jobs/{quote(job, safe='')}"
