"""The Python SDK: a thin REST client that returns plain JSON values, typed in responses.py."""

from __future__ import annotations

import json
import math
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, overload

import httpx

from service import presence
from service.settings import Settings, is_same_file, load_original, load_settings, read_stored_settings, read_token
from service.trust import pin_certificate
from workers.common.jobfolder.data_files import open_sources, parse_data_field, split_folder
from workers.common.jobfolder.jobfile import changed, of_script, read_spec, with_field
from workers.common.jobfolder.packing import Selection, select_files
from workers.common.messages.reason import Reason

from .connection import LONG_POLL_SECONDS, MusterError, NotReachable, drop_none, is_transient, quote_segment
from .finetune_options import FILE_OPTIONS, name_inputs, select_inputs
from .model_folder import fill_folder, locate_model
from .pretrain_options import locate_sources, locate_validation_files, read_config_file, read_mixture

# Editors can resolve relative imports both in a checkout and in the installed package.
from .responses import (
    TERMINAL_PHASES,
    Advice,
    Answer,
    Answers,
    Checkpoint,
    Drill,
    DryRun,
    Epoch,
    Event,
    Failure,
    Fault,
    Generation,
    Job,
    JobOnNode,
    JobWish,
    LayoutChoice,
    Line,
    ListedJob,
    Newcomer,
    Node,
    NodeWish,
    NonFinite,
    Part,
    Penalty,
    Phase,
    Point,
    Profile,
    Rank,
    Relative,
    Result,
    Rollout,
    SampledCompletion,
    Source,
    Stretch,
    Strike,
    Submission,
)
from .reward_files import REWARD_FOLDER, locate_rewards, name_cloned_rewards, try_rewards
from .sdk.autoscaling import Autoscaling, AutoscalingMethods, WorkerGroup, WorkerInstance
from .sdk.branches import BranchMethods
from .sdk.cleanup import (
    CleanupMethods,
    DeletedJob,
    Disk,
    DueJob,
    JobStorage,
    Retention,
    RetentionLimits,
    RetentionRule,
    StorageUsage,
    TeamStorage,
)
from .sdk.diagnosis import (
    BlockReport,
    DiagnosisMethods,
    Diff,
    DiffCause,
    MicroBatchReport,
    Replay,
    Replays,
    StepFingerprint,
    Verification,
)
from .sdk.join_tokens import JoinToken, JoinTokensMethods, NewJoinToken
from .sdk.queue import HeldBy, Priority, Queue, QueuedJob, QueueMethods
from .sdk.secrets import Secret, SecretsMethods
from .sdk.sweeps import Sweep, SweepsMethods, SweepSubmission, SweepSummary, Trial
from .sdk.teams import Policy, SchedulerSettings, Team, TeamsMethods
from .sdk.tokenizing import TokenizingMethods
from .sdk.usage import Grouping, ReservedSeries, UsageHistory, UsageMethods, UsageReport, UsageRow
from .sdk.users import AuditRecord, Identity, Member, NewToken, TeamRole, Token, User, UsersMethods
from .sdk.webhooks import (
    AllowedPrefix,
    Delivery,
    NewWebhook,
    Webhook,
    WebhookEvent,
    WebhookFormat,
    WebhookLanguage,
    WebhooksMethods,
)
from .uploading import Uploader, UploadProgress

if TYPE_CHECKING:
    from typing_extensions import Self

__all__ = [
    "Advice",
    "AllowedPrefix",
    "Answer",
    "Answers",
    "AuditRecord",
    "Autoscaling",
    "BlockReport",
    "Checkpoint",
    "Client",
    "DeletedJob",
    "Delivery",
    "Diff",
    "DiffCause",
    "Disk",
    "Drill",
    "DryRun",
    "DueJob",
    "Epoch",
    "Event",
    "Failure",
    "Fault",
    "Generation",
    "Grouping",
    "HeldBy",
    "Identity",
    "Job",
    "JobOnNode",
    "JobStorage",
    "JobWish",
    "JoinToken",
    "LayoutChoice",
    "Line",
    "ListedJob",
    "Member",
    "MicroBatchReport",
    "MusterError",
    "NewJoinToken",
    "NewToken",
    "NewWebhook",
    "Newcomer",
    "Node",
    "NodeWish",
    "NonFinite",
    "NotReachable",
    "Part",
    "Penalty",
    "Phase",
    "Point",
    "Policy",
    "Priority",
    "Profile",
    "Queue",
    "QueuedJob",
    "Rank",
    "Relative",
    "Replay",
    "Replays",
    "ReservedSeries",
    "Result",
    "Retention",
    "RetentionLimits",
    "RetentionRule",
    "Rollout",
    "SampledCompletion",
    "SchedulerSettings",
    "Secret",
    "Source",
    "StepFingerprint",
    "StorageUsage",
    "Stretch",
    "Strike",
    "Submission",
    "Sweep",
    "SweepSubmission",
    "SweepSummary",
    "Team",
    "TeamRole",
    "TeamStorage",
    "Token",
    "Trial",
    "UsageHistory",
    "UsageReport",
    "UsageRow",
    "User",
    "Verification",
    "Webhook",
    "WebhookEvent",
    "WebhookFormat",
    "WebhookLanguage",
    "WorkerGroup",
    "WorkerInstance",
    "changed",
    "of_script",
    "read_spec",
    "with_field",
]
"""The public names of `muster.client`."""

Json = dict[str, Any]
MAX_OUTAGE_SECONDS = 120.0
"""How long `watch` tolerates an unavailable API."""
RETRY_SECONDS = 0.5
LARGE_UPLOAD_BYTES = 32 << 20
"""Above this data size, `finetune` has the model and the options checked before it uploads."""


def _refuse_original(settings: Settings) -> None:
    """Raise NotReachable if a copied home directory's address and tokens would reach the service of its original."""
    original = load_original(settings.home)
    if original is None or original.url != settings.url:
        return
    is_unused = not is_same_file(read_stored_settings(settings.home).home, settings.home)
    if is_unused or presence.is_fresh(original.home):
        raise NotReachable(
            f"{settings.home} is a copy of {original.home}, whose address is {settings.url}; "
            "give the copy its own with `muster up` or `muster configure --port`, or correct MUSTER_HOME"
        )


class Client(
    Uploader,
    UsersMethods,
    TeamsMethods,
    QueueMethods,
    AutoscalingMethods,
    UsageMethods,
    SecretsMethods,
    WebhooksMethods,
    CleanupMethods,
    JoinTokensMethods,
    DiagnosisMethods,
    TokenizingMethods,
    BranchMethods,
    SweepsMethods,
):
    """A client for one Muster service.

    Methods take job ids. They raise MusterError for an error response and NotReachable for a connection failure.
    """

    _public_url = ""
    """Where browsers open the service, if the client reaches it by the home directory's own address."""

    @classmethod
    def of_home(cls, home: Path, role: str = "operator") -> Self:
        """Connect with the URL and token stored in a home directory. Raises NotReachable if there are none."""
        try:
            settings = load_settings(home)
            token = read_token(home, role)
        except FileNotFoundError as error:
            raise NotReachable(f"Muster is not running in {home}; start it with `muster up`") from error
        _refuse_original(settings)
        client = cls(settings.url, token, settings.tls_cert and pin_certificate(settings.tls_cert))
        client._start_advice = presence.advise_start(home)
        client._public_url = settings.public_url
        return client

    def is_ready(self) -> bool:
        """Return whether the API responds and a controller is active."""
        try:
            return self._http.get("/readyz").status_code == 200
        except httpx.HTTPError:
            return False

    def upload(self, folder: Path) -> str:
        """Upload a code folder as a bundle and return its SHA-256. Raises BundleError if it cannot be packed."""
        return self._upload(select_files(folder))

    def _upload(self, selection: Selection) -> str:
        digest, data = selection.pack()
        self._call("PUT", f"/v1/bundles/{digest}", content=data, headers={"Content-Type": "application/zip"})
        return digest

    @overload
    def submit(
        self,
        spec: Json,
        code: Path | None = None,
        dry_run: Literal[False] = False,
        progress: UploadProgress | None = None,
    ) -> Submission: ...
    @overload
    def submit(
        self, spec: Json, code: Path | None = None, dry_run: bool = False, progress: UploadProgress | None = None
    ) -> Submission | DryRun: ...
    def submit(
        self, spec: Json, code: Path | None = None, dry_run: bool = False, progress: UploadProgress | None = None
    ) -> Any:
        """Upload the `code` folder and submit a job. With `dry_run`, only validate the spec.

        The paths in the spec's `data`, and files that do not fit in the bundle, are uploaded as by `upload_data`.
        If the response is lost, the request is retried with an idempotency key, so no duplicate job is created.
        """
        return self._submit("/v1/jobs", dict, spec, code, dry_run, progress)

    def submit_sweep(
        self, sweep: Json, code: Path | None = None, dry_run: bool = False, progress: UploadProgress | None = None
    ) -> SweepSubmission:
        """Submit a sweep, with the fields of a sweep file. Its `job` is a spec as for `submit`, or a job's id."""
        if not isinstance(sweep.get("job"), dict):
            return self._post_idempotent("/v1/sweeps", json=sweep, params={"dry_run": dry_run})
        return self._submit("/v1/sweeps", lambda job: sweep | {"job": job}, sweep["job"], code, dry_run, progress)

    def _submit(
        self,
        path: str,
        wrap: Callable[[Json], Json],
        spec: Json,
        code: Path | None,
        dry_run: bool,
        progress: UploadProgress | None,
    ) -> Any:
        paths, digests = parse_data_field(spec.get("data"), code or Path())
        sources = open_sources(paths)
        warnings: list[str] = []
        spec = {name: value for name, value in spec.items() if name != "data"}
        if digests:
            spec["data"] = digests
        if code is not None:
            replaced = [code.resolve() / name for name in paths]
            selection, overflow = split_folder(code, [*paths.values(), *replaced], [code / str(spec.get("python"))])
            spec["bundle"] = self._upload(selection)
            sources = overflow | sources
            warnings = selection.warnings()
        if sources and not dry_run:
            self._call("POST", path, json=wrap(spec), params={"dry_run": True})  # fail before a long upload
            spec["data"] = digests | self._upload_sources(sources, progress)
        submission = self._post_idempotent(path, json=wrap(spec), params={"dry_run": dry_run})
        if not warnings:
            return submission
        return submission | {"warnings": [*warnings, *submission["warnings"]]}

    def run(self, script: Path, *arguments: str, ranks: int = 1, code: Path | None = None, **fields: Any) -> Submission:
        """Submit an unmodified MindSpore script, and upload `code` or the script's folder.

        `fields` are spec fields. With `elastic=True`, the script trains as a program, as `ranks` workers.
        """
        spec, folder = of_script(script, arguments, ranks, code)
        return self.submit(spec | fields, folder)

    def finetune(
        self,
        model: str | Path,
        data: str | Path | Sequence[str | Path],
        *,
        dry_run: bool = False,
        progress: UploadProgress | None = None,
        **options: Any,
    ) -> Json:
        """Upload data files and submit a fine-tuning job. Returns its `id`, `spec`, `warnings` and a `preview`.

        `data` has files, dataset folders, or hub ids as strings.
        `options` are those of `muster finetune`, such as `lora=8` or `device="npu"`. With `dry_run`, no job is created,
        and any reward functions are tested in a child process: see `preview["reward_test"]`.
        """
        inputs = select_inputs(data, options)
        paths = inputs.paths
        names = inputs.options
        body = options | names | locate_models(model, options.get("adapter")) | locate_teacher(options)
        if sum(path.stat().st_size for path in paths.values()) > LARGE_UPLOAD_BYTES:
            # A dry run with the local paths checks the model and the options before a long upload.
            datasets = [f"/{name}" for name in inputs.training if name not in paths]
            local_paths: Json = {"data": [*datasets, *map(str, paths.values())]}
            local_paths |= {
                option: str(paths.get(name, f"/{name}")) for option, name in names.items() if option in FILE_OPTIONS
            }
            if "reward" in names:
                local_paths |= {"reward": locate_rewards(options["reward"], Path.cwd())}
                local_paths["overrides"] = [each for each in body.get("overrides", ()) if REWARD_FOLDER not in each]
            self._call("POST", "/v1/finetune", json=body | local_paths, params={"dry_run": True})
        body["data"] = inputs.format_data(self.upload_data(paths, progress))
        submission: Json = self._post_idempotent("/v1/finetune", json=body, params={"dry_run": dry_run})
        submission["warnings"] += inputs.notes
        submission.get("warnings_parts", []).extend(note.parts for note in inputs.notes)
        return try_rewards(submission, paths) if dry_run else submission

    def resolve_finetune(self, model: str, **options: Any) -> Json:
        """Return the `spec` and the `warnings` that these options give on this cluster, without any data or job."""
        body = options | {"model": model, "data": ["/data"]}
        return self._call("POST", "/v1/finetune", json=body, params={"dry_run": True, "preflight": False})

    def pretrain(self, model: str | Path | Json, sources: Any = None, *, dry_run: bool = False, **options: Any) -> Json:
        """Submit a pretraining job. Returns its `id`, `spec`, `warnings` and a `preview`, which has the `plan`.

        `model` is a hub id, a folder, or a config.json as a file or a dict. `sources` maps names to token datasets
        that the nodes can read, or lists them. `options` are those of `muster pretrain`, such as `tokens="10B"`,
        `weights={"web": 7, "code": 3}` or `phases={"8B": {"code": 1}}`. With `dry_run`, no job is created.
        """
        body = locate_pretraining(model, sources, options)
        paths, names = name_inputs([], body)
        body |= names | {"data": self.upload_data(paths)}
        return self._post_idempotent("/v1/pretrain", json=body, params={"dry_run": dry_run})

    def resolve_pretrain(self, **fields: Any) -> Json:
        """Return the `spec` and the `warnings` that a body of POST /v1/pretrain gives, without any check or job."""
        return self._call("POST", "/v1/pretrain", json=fields, params={"dry_run": True, "preflight": False})

    @overload
    def clone(
        self, job: str, changes: Json, dry_run: Literal[False] = False, progress: UploadProgress | None = None
    ) -> Submission: ...
    @overload
    def clone(
        self, job: str, changes: Json, dry_run: bool = False, progress: UploadProgress | None = None
    ) -> Submission | DryRun: ...
    def clone(self, job: str, changes: Json, dry_run: bool = False, progress: UploadProgress | None = None) -> Any:
        """Resubmit a job's spec with top-level fields replaced by `changes`. None resets a field to its default.

        Paths in `data` are uploaded as by `upload_data`, except with `dry_run`. New reward files with relative
        paths in `params` are uploaded as by `finetune`.
        """
        route = f"{_job_path(job)}/clone"
        changes = self._upload_cloned_rewards(job, changes, progress)
        if changes.get("data"):
            paths, digests = parse_data_field(changes["data"], Path())
            sources = open_sources(paths)
            changes = changes | {"data": digests}
            if sources and not dry_run:
                self._call("POST", route, json=changes, params={"dry_run": True})  # fail before a long upload
                changes["data"] = digests | self._upload_sources(sources, progress)
        return self._post_idempotent(route, json=changes, params={"dry_run": dry_run})

    def _upload_cloned_rewards(self, job: str, changes: Json, progress: UploadProgress | None) -> Json:
        params = changes.get("params")
        if not (isinstance(params, dict) and params.get("objective") == "grpo" and params.get("reward")):
            return changes
        source = self.job(job)["spec"]
        local, digests = parse_data_field(changes.get("data", source.get("data")), Path())
        paths, rewards = name_cloned_rewards(params, source, [*local, *digests])
        if not paths:
            return changes
        data = {**local, **digests, **self.upload_data(paths, progress)}
        return changes | {"params": params | {"reward": rewards}, "data": data}

    def jobs(
        self, limit: int = 100, *, team: str | None = None, owner: str | None = None, **filters: Any
    ) -> list[ListedJob]:
        """Return up to `limit` jobs, newest first. `filters` are the other query parameters of GET /v1/jobs.

        For example: `jobs(sort="-metrics.eval_accuracy", column=["params.lr"], label=["keep"])`.
        """
        filters = drop_none(**filters, team=team, owner=owner)
        matches: list[ListedJob] = []
        cursor: str | None = ""
        while cursor is not None and len(matches) < limit:
            query = filters | {"limit": min(1000, limit - len(matches)), "cursor": cursor}
            page = self._call("GET", "/v1/jobs", params=query)
            matches += page["jobs"]
            cursor = page["next"]
        return matches

    def job(self, job: str) -> Job:
        """Return a job's status, progress and result."""
        return self._call("GET", _job_path(job))

    def edit_job(self, job: str, *, labels: Mapping[str, str | None] | None = None, note: str | None = None) -> Job:
        """Change a job's labels or note. A label whose value is None is removed, and omitted labels stay."""
        return self._call("PATCH", _job_path(job), json=drop_none(labels=dict(labels or {}), note=note))

    def watch(self, job: str, limit: float | None = None, every: float = math.inf) -> Iterator[Job]:
        """Yield the job now and after each change, until it ends. Raises TimeoutError after `limit` seconds.

        An unchanged job is yielded again after `every` seconds, with a current `as_of`. After the first response, API
        outages of up to two minutes are tolerated.
        """
        etag = ""
        deadline = math.inf if limit is None else time.monotonic() + limit
        responded_at = -math.inf
        while True:
            seconds_left = deadline - time.monotonic()
            if seconds_left <= 0:
                raise TimeoutError(f"job {job} did not end within {limit:g} s")
            wait = min(LONG_POLL_SECONDS, seconds_left, every)
            headers = {"If-None-Match": f'"{etag}"'}
            try:
                response = self._send("GET", _job_path(job), params={"wait": wait}, headers=headers)
            except (NotReachable, MusterError) as error:
                is_outage_too_long = time.monotonic() - responded_at > MAX_OUTAGE_SECONDS
                if is_outage_too_long or not is_transient(error):
                    raise
                time.sleep(RETRY_SECONDS)
                continue
            responded_at = time.monotonic()
            if response.status_code == 304:
                if every != math.inf:
                    etag = ""  # the next request then returns the unchanged job
                continue
            status: Job = response.json()
            yield status
            if status["phase"] in TERMINAL_PHASES:
                return
            etag = status["etag"]

    def wait(self, job: str, limit: float = 3600) -> Job:
        """Block until the job ends and return it. Raises TimeoutError after `limit` seconds."""
        return next(status for status in self.watch(job, limit) if status["phase"] in TERMINAL_PHASES)

    def scale(self, job: str, ranks: int | Literal["auto"]) -> Job:
        """Pin the number of ranks, or return to autoscaling with "auto"."""
        return self._call("POST", f"{_job_path(job)}/scale", json={"ranks": ranks})

    def layout(self, job: str, **layout: int | str) -> Job:
        """Change a running job's parallelism.

        Takes `layout` fields such as `tensor` (or `tensor_parallel`), `stages` (or `pipeline_parallel`), `optimizer`,
        `weights` (or `weight_sharding`) and `schedule`. Omitted degrees are 1.
        """
        return self._call("POST", f"{_job_path(job)}/layout", json=layout)

    def leave(self, job: str, rank: int) -> Job:
        """Stop one rank gracefully and start a replacement."""
        return self._call("POST", f"{_job_path(job)}/ranks/{rank}/leave")

    def wish(self, job: str, what: JobWish) -> Job:
        """Request "pause", "resume", "checkpoint" or "cancel". Returns before the request takes effect."""
        return self._call("POST", f"{_job_path(job)}/{what}")

    def checkpoint(self, job: str, drill: int | None = None) -> Job:
        """Request a checkpoint. With `drill`, the event attributes it to that fire drill."""
        return self._call("POST", f"{_job_path(job)}/checkpoint", params=drop_none(drill=drill))

    def cancel(self, job: str) -> Job:
        """Cancel a job."""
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
    @overload
    def rows(self, job: str, part: Literal["answers"], **query: Any) -> list[Answers]: ...
    @overload
    def rows(self, job: str, part: Literal["rollouts"], **query: Any) -> list[Rollout]: ...
    @overload
    def rows(self, job: str, part: Literal["sources"]) -> list[Source]: ...
    @overload
    def rows(self, job: str, part: Literal["relatives"]) -> list[Relative]: ...
    def rows(self, job: str, part: Part, **query: Any) -> list[Any]:
        """Return one of a job's list resources, such as "events", "metrics" or "logs", filtered by `query`."""
        return self._call("GET", f"{_job_path(job)}/{part}", params=query)["items"]

    def export(  # noqa: PLR0913
        self,
        job: str,
        target: Path,
        ckpt: bool = False,
        raw: bool = False,
        checkpoint: int | str | None = None,
        *,
        weights: bool = True,
        files: bool = True,
        dtype: Literal["bf16"] | None = None,
    ) -> bool:
        """Write a job's archive to a file, and return whether it has weights, which a job may not have saved yet.

        With `raw`, the weights are as stored, with slices not merged. Lost or damaged weights or script output files
        raise MusterError; `weights=False` and `files=False` omit them.

        `checkpoint` is a step, "best" or "latest". All exports default to the best checkpoint if the job has one.
        `dtype="bf16"` rounds floating-point weights to bfloat16; by default, they keep their training dtype.
        """
        query = {"ckpt": ckpt, "raw": raw or None, "checkpoint": checkpoint, "dtype": dtype}
        omitted = {name: False for name, is_wanted in (("weights", weights), ("files", files)) if not is_wanted}
        headers = self._download(f"{_job_path(job)}/export", target, **query, **omitted)
        return "none" not in headers.get_list("Muster-Weights")

    def export_model(
        self,
        job: str,
        folder: Path | str,
        format: Literal["hf", "peft"] = "hf",
        checkpoint: int | str | None = None,
        *,
        dtype: Literal["bf16"] | None = None,
    ) -> None:
        """Write a Hugging Face model with LoRA merged ("hf") or a LoRA adapter ("peft") to a new or empty folder."""
        route = f"{_job_path(job)}/export"
        query = {"format": format, "checkpoint": checkpoint, "dtype": dtype}
        fill_folder(Path(folder), lambda path: self._download(route, path, **query))

    def weights(
        self,
        job: str,
        target: Path,
        network: int | None = None,
        checkpoint: int | str | None = None,
        *,
        dtype: Literal["bf16"] | None = None,
    ) -> None:
        """Write a job's weights as safetensors. `network` selects one of a script's networks, from 0."""
        self._download(f"{_job_path(job)}/weights", target, network=network, checkpoint=checkpoint, dtype=dtype)

    def link(self) -> str:
        """Return a single-use login URL for the web UI, valid for two minutes."""
        url = self._public_url or f"{self._http.base_url}".rstrip("/")
        return url + str(self._call("POST", "/v1/links")["path"])

    def nodes(self) -> list[Node]:
        """Return the cluster's nodes."""
        return self._call("GET", "/v1/nodes")["items"]

    def drill(self, job: str, faults: Sequence[Fault], **options: Any) -> Drill:
        """Start a fire drill (fault injection). Options: `count`, `seed`, `twin`. Poll `drills` for the report."""
        return self._call("POST", f"{_job_path(job)}/drill", json={"faults": faults} | options)

    def drills(self, job: str) -> list[Drill]:
        """Return the job's fire drill reports, oldest first."""
        return self._call("GET", f"{_job_path(job)}/drills")["items"]

    def profile(self, job: str, steps: int = 5) -> Profile:
        """Profile the next steps of a running job on all ranks. Poll `profiles` for completion."""
        return self._call("POST", f"{_job_path(job)}/profile", json={"steps": steps})

    def profiles(self, job: str) -> list[Profile]:
        """Return the job's recent profiles, oldest first."""
        return self._call("GET", f"{_job_path(job)}/profiles")["items"]

    def trace(self, job: str, profile: int, target: Path) -> None:
        """Write a profile's timeline to a file, in Chrome's trace format."""
        self._download(f"{_job_path(job)}/profiles/{profile}", target)

    def wish_node(self, node: str, what: NodeWish, reason: str = "", deadline: float | None = None) -> list[Node]:
        """Request "drain", "cordon" or "uncordon" for a node, and return all nodes.

        `node` is an id, a name or an id prefix. `deadline` is the time allowed for a drain, in seconds.
        """
        body = None if what == "uncordon" else {"reason": reason, "deadline": deadline}
        return self._call("POST", f"/v1/nodes/{quote_segment(node)}/{what}", json=body)["items"]


def locate_pretraining(model: str | Path | Json, sources: Any, options: Json, folder: Path = Path()) -> Json:
    """Return a pretraining request with absolute paths, and with the contents of its config.json and mixture file."""
    options = locate_validation_files(drop_none(**options, sources=sources or None), folder)
    if "sources" in options:
        options = locate_sources(options, folder)
    if "mixture" in options:
        options = read_mixture(folder / options.pop("mixture")) | options
    if "sources" not in options:
        raise ValueError(Reason.of("pretrain_sources_invalid"))
    for name in filter(options.get, ("tokenizer", "adapter")):
        options[name] = locate_model(options[name], folder)
    if isinstance(model, dict):
        return options | {"config": model | options.get("config", {})}
    if str(model).lower().endswith(".json"):
        return options | {"config": read_config_file(folder / os.path.expanduser(model)) | options.get("config", {})}
    return options | locate_models(locate_model(model, folder), options.get("adapter"))


def locate_models(model: str | Path, adapter: str | Path | None) -> dict[str, str]:
    """Return the `model` and `adapter` of a request. An adapter's folder in place of the model stands for both."""
    folder = Path(locate_model(model))
    if adapter:
        return {"model": locate_model(model), "adapter": locate_model(adapter)}
    if folder.is_absolute() and not (folder / "config.json").exists():
        with suppress(OSError, ValueError, LookupError, TypeError):  # the checks of the model then name the cause
            if base := json.loads((folder / "adapter_config.json").read_bytes())["base_model_name_or_path"]:
                return {"model": locate_model(str(base)), "adapter": str(folder)}
    return {"model": locate_model(model)}


def locate_teacher(options: Json, folder: Path = Path()) -> dict[str, str]:
    """Return the `teacher` of a request, if it has one."""
    return {"teacher": locate_model(options["teacher"], folder)} if options.get("teacher") else {}


def _job_path(job: str) -> str:
    """Return a job's URL path, quoted so that user input cannot address another resource."""
    if not job:
        raise ValueError("the job id is empty")
    return f"/v1/jobs/{quote_segment(job)}"
