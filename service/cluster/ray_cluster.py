"""Cluster implementation on detached, named Ray actors.

One coroutine per host long-polls for reports, and hosts are terminated in the background. Actor calls use keyword
arguments only: Ray cannot load the class of an actor from another release, and then rejects positional arguments.
"""

import asyncio
import contextlib
import re
import threading
import time
from collections.abc import Container, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import ray
import structlog
from ray._private import auto_init_hook
from ray.exceptions import (
    ActorDiedError,
    ActorUnavailableError,
    ActorUnschedulableError,
    GetTimeoutError,
    OutOfMemoryError,
    RayError,
)
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from service.cluster.actors import RankHostActor, clear_host, has_processes
from service.cluster.call_loop import CallLoop, await_result
from service.cluster.device_poller import DevicePoller
from service.cluster.names import NAMESPACE, HostName
from service.cluster.observations import Observations
from service.cluster.port import LaunchRequest
from service.cluster.ray_queries import find_actor, is_alive, list_live_hosts, list_nodes
from service.cluster.release_poller import ReleasePoller
from service.cluster.worker_requests import WorkerRequests
from service.control.state.observation import Capacity, Dead, HostSeen, Reporting, Starting
from service.control.state.workers import AutoscalerSeen, WorkerRequest
from service.errors import ClusterUnavailable
from workers.common.messages.reason import Reason
from workers.common.wire.features import decode_host_report
from workers.common.wire.protocol import Command, Plan, decode, encode
from workers.common.wire.reports import Batch, HostReport, Refused
from workers.host.process import folder_of, mark_of

REPORT_WAIT_SECONDS = 0.5
"""Long-poll duration of a report call. If nothing changes, the response carries only the training progress."""
MAX_REPORTS_PER_SECOND = 100
"""The routine report calls of one job. Each costs 1 to 2 ms of CPU time, so a larger job has longer polls."""
UNREACHABLE_SECONDS = 2.5
"""Additional wait after the long poll before a host counts as unreachable (not necessarily dead)."""
UNRESPONSIVE_AFTER_CALLS = 3
"""Consecutive timeouts before a host counts as unresponsive. Its rank is excluded if peers wait for it."""
CALL_TIMEOUT_SECONDS = 10.0
DRAIN_TIMEOUT_SECONDS = 3.0
"""Short, because draining blocks the reconcile loop. Records that arrive too late stay on their host."""
MAX_INLINE_BYTES = 100_000
"""Ray would copy a larger argument into its object store for each call."""
NODES_POLL_SECONDS = 1.0
NODES_STALE_SECONDS = 10.0
FIELD = re.compile(r"(class_name|actor_id|pid|name|namespace|ip): ")
"""Prefixes of lines that only identify the actor."""
FULL = re.compile(r"Memory usage (\d+)B exceeded threshold of .* of (\d+)B limit")

log = structlog.get_logger()


def connect(address: str) -> None:
    """Connect to Ray as a driver. A node of the cluster must run on this machine."""
    # Otherwise a background thread that calls Ray while this process exits would start a Ray of its own.
    auto_init_hook.enable_auto_connect = False
    ray.init(address=address, namespace=NAMESPACE, log_to_driver=False, logging_level="ERROR")


def choose_report_wait(hosts: int) -> float:
    """Return the long-poll duration for a job with this many hosts, in seconds. An update ends a poll at once."""
    return max(REPORT_WAIT_SECONDS, hosts / MAX_REPORTS_PER_SECOND)


class RayCluster:
    """The `Cluster` backed by the connected Ray cluster. Only the lease holder may use it."""

    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch
        self._observations = Observations()
        self._actor_class: Any = ray.remote(RankHostActor)
        """Created once, because Ray pickles, exports and caches each such class."""
        self._handles: dict[HostName, Any] = {}
        self._placements: dict[HostName, str] = {}
        """The node of each host that this controller launched, which may be lost before the host reports."""
        self._ending: set[HostName] = set()
        self._recent_commands: dict[HostName, dict[bytes, float]] = {}
        """The encoded commands that are not repeated to a host, and until when."""
        self._last_command: tuple[Command | None, bytes, Any] = None, b"", b""
        """The latest command, its encoding, and the argument for Ray. All hosts get the same plan, which lists them."""
        self._lock = threading.Lock()
        self._is_closed = threading.Event()
        # Separate, large pools: each attempt to terminate a host on an unresponsive node blocks for a minute.
        self._death_pool = ThreadPoolExecutor(16, "death")
        self._termination_pool = ThreadPoolExecutor(64, "end")
        self._nodes_listed_at = 0.0
        self._devices = DevicePoller()
        self._releases = ReleasePoller()
        self._workers = WorkerRequests()
        self._calls = CallLoop()
        self._watch_once()
        self._watcher = threading.Thread(target=self._watch, name="watch", daemon=True)
        self._watcher.start()

    def capacity(self) -> Capacity:
        """Return the nodes of Ray's latest listing. Raises ClusterUnavailable after NODES_STALE_SECONDS without one."""
        if time.monotonic() - self._nodes_listed_at > NODES_STALE_SECONDS:
            raise ClusterUnavailable(f"Ray has not answered for {NODES_STALE_SECONDS:g} s")
        return Capacity(self._nodes)

    def observe(self, job: str) -> Mapping[int, HostSeen]:
        """See Cluster.observe."""
        return self._observations.of(job)

    def names(self) -> tuple[HostName, ...]:
        """See Cluster.names."""
        self.capacity()  # raises if Ray has stopped responding, in which case the listing would block
        return list_live_hosts()

    def launch(self, order: LaunchRequest) -> None:
        """Create the host as a detached actor on its node, unless it exists. Ray never restarts it."""
        name = order.name
        if self._observations.get(name) is not None:
            return
        work = msgspec.structs.replace(order.work, listen=self._addresses.get(order.node, "127.0.0.1"))
        wanted = order.resources.wanted()
        handle = self._actor_class.options(
            name=str(name),
            namespace=NAMESPACE,
            lifetime="detached",
            get_if_exists=True,
            max_restarts=0,
            max_task_retries=0,
            max_concurrency=16,
            enable_task_events=False,
            num_cpus=wanted.pop("CPU", 0),
            num_gpus=wanted.pop("GPU", 0),
            memory=wanted.pop("memory", None),
            resources=wanted,
            scheduling_strategy=NodeAffinitySchedulingStrategy(order.node, soft=False),
        ).remote(encode(work), order.node, str(self._scratch), order.earlier)
        self._placements[name] = order.node
        self._adopt(name, handle)

    def end(self, name: HostName, node: str) -> None:
        """Terminate the host on a background thread, unless that has begun."""
        with self._lock:
            # The caller may not know yet that the host is being ended, or has been.
            if self._is_terminated(name):
                return
            self._ending.add(name)
        self._termination_pool.submit(self._end, name, node)

    def send_command(self, name: HostName, command: Command) -> None:
        """Send a command to the host's actor without waiting for the reply. A failure is only logged."""
        if (handle := self._handles.get(name)) is None:
            return
        try:
            data, argument = self._encode_once(command)
            if self._admit_command(name, data):
                call = handle.tell.remote(command=argument).future()
                call.add_done_callback(partial(self._finish_command, name, data, is_plan=isinstance(command, Plan)))
        except RayError as error:
            log.warning("tell failed", host=str(name), error=repr(error))

    def strike(self, name: HostName, fault: str) -> str:
        """See Cluster.strike."""
        handle = self._handles.get(name)
        observed = self._observations.get(name)
        if handle is None or not isinstance(observed, Reporting):
            return "the target host no longer exists"
        target_address = self._addresses.get(observed.report.node)
        others = sorted({address for address in self._addresses.values() if address != target_address})
        try:
            return str(ray.get(handle.strike.remote(fault=fault, others=others), timeout=DRAIN_TIMEOUT_SECONDS))
        except RayError:
            return ""  # the fault hit the host itself, which therefore does not answer

    def drain(self, name: HostName, after: int) -> Batch | None:
        """See Cluster.drain."""
        handle = self._handles.get(name)
        if handle is None:
            return None
        try:
            return decode(Batch, ray.get(handle.drain.remote(after=after), timeout=DRAIN_TIMEOUT_SECONDS))
        except RayError as error:
            log.warning("drain failed", host=str(name), error=repr(error))
            return None

    def request_workers(self, request: WorkerRequest) -> None:
        """See Cluster.request_workers."""
        self._workers.wanted = request

    def autoscaler(self) -> AutoscalerSeen:
        """See Cluster.autoscaler."""
        return self._workers.seen

    def wait(self, limit: timedelta) -> frozenset[str]:
        """See Cluster.wait."""
        return self._observations.wait(limit)

    def forget(self, job: str, keep: Container[int] = ()) -> None:
        """See Cluster.forget."""
        self._observations.forget(job, keep)

    def close(self) -> None:
        """Stop the threads that call Ray, and then disconnect from it. Hosts keep running."""
        self._is_closed.set()
        # Shutting down Ray while another thread calls it crashes this process.
        self._watcher.join()
        self._calls.close()
        for pool in (self._death_pool, self._termination_pool):
            pool.shutdown(wait=True, cancel_futures=True)
        ray.shutdown()

    def _watch(self) -> None:
        while not self._is_closed.wait(NODES_POLL_SECONDS):
            with contextlib.suppress(Exception):  # `capacity` detects stale data
                self._watch_once()
                self._sync_workers()

    def _sync_workers(self) -> None:
        try:
            self._workers.sync()
        except Exception as error:  # noqa: BLE001 - repeated in the next poll
            log.warning("worker request failed", error=repr(error))

    def _watch_once(self) -> None:
        """Refresh the nodes and adopt unknown hosts. This can block for a long time while the head node is down."""
        nodes, self._addresses = list_nodes()
        # A telemetry task would restart the idle timeout of a node that the autoscaler is to terminate.
        excluded = self._workers.wanted.excluded if self._workers.wanted else ()
        polled = {node.id: node for node in self._devices.attach(node for node in nodes if node.id not in excluded)}
        self._nodes = self._releases.attach((polled.get(node.id, node) for node in nodes), excluded)
        for name in list_live_hosts():
            if name not in self._handles and (handle := find_actor(name)) is not None:
                self._adopt(name, handle)
        self._nodes_listed_at = time.monotonic()

    def _adopt(self, name: HostName, handle: Any) -> None:
        with self._lock:
            if name in self._handles:
                return
            self._handles[name] = handle
        self._observations.record(name, Starting())
        self._calls.start(self._listen(name, handle))

    async def _listen(self, name: HostName, handle: Any) -> None:
        while True:
            try:
                await self._poll_until_death(name, handle)
                break
            except Exception as error:  # noqa: BLE001 - if this coroutine ended, the host's death would go unnoticed
                log.warning("report failed", host=str(name), error=repr(error))
                await asyncio.sleep(REPORT_WAIT_SECONDS)
        with self._lock:
            self._handles.pop(name, None)
            self._placements.pop(name, None)
            self._recent_commands.pop(name, None)

    async def _poll_until_death(self, name: HostName, handle: Any) -> None:
        after = 0
        try:
            while True:
                report = await self._fetch_report(name, handle, after)
                if not after:
                    self._releases.note_host(report)
                self._observations.record(name, Reporting(report), is_update=report.seq > after)
                after = report.seq
        except (ActorDiedError, ActorUnschedulableError, OutOfMemoryError) as error:
            is_full = isinstance(error, OutOfMemoryError)
            await asyncio.wrap_future(self._death_pool.submit(self._record_death, name, str(error), is_full=is_full))

    async def _fetch_report(self, name: HostName, handle: Any, after: int) -> HostReport:
        """Return a host's next report. While it is overdue, the last one stays, marked as unreachable."""
        wait = choose_report_wait(self._observations.count(name.job))
        call = handle.report.remote(after=after, wait=wait).future()
        missed = 0
        while True:
            with contextlib.suppress(ActorUnavailableError, GetTimeoutError):
                return decode_host_report(await await_result(call, wait + UNREACHABLE_SECONDS))
            missed += 1
            self._mark_unreachable(name, is_silent=missed >= UNRESPONSIVE_AFTER_CALLS)
            is_abandoned = missed % UNRESPONSIVE_AFTER_CALLS == 0
            if is_abandoned:
                await self._check_rank_process(name)
            await asyncio.sleep(REPORT_WAIT_SECONDS)
            wait = REPORT_WAIT_SECONDS
            # A late answer counts. If this process is overloaded, further calls would only delay all answers more.
            has_failed = call.done() and isinstance(call.exception(), ActorUnavailableError)
            if has_failed or is_abandoned:
                call = handle.report.remote(after=after, wait=wait).future()

    def _record_death(self, name: HostName, why: str, *, is_full: bool = False) -> None:
        """Record a host's death, unless this controller terminated it and therefore has a more precise status."""
        if self._is_terminated(name):
            return
        observed = self._observations.get(name)
        node = observed.report.node if isinstance(observed, Reporting) else self._placements.get(name)
        # Not under the lock, which commands need: this lists all nodes, and hundreds of hosts may die together.
        is_node_lost = node is not None and not is_alive(node)
        with self._lock:
            if not self._is_terminated(name):
                self._observations.record(name, Dead(summarize_actor_error(why), is_node_lost, False, is_full))

    def _is_terminated(self, name: HostName) -> bool:
        """Return whether this controller is terminating a host, or has done so."""
        return name in self._ending or self._is_cleaned_up(name)

    def _is_cleaned_up(self, name: HostName) -> bool:
        observed = self._observations.get(name)
        return isinstance(observed, Dead) and observed.is_cleaned_up

    def _mark_unreachable(self, name: HostName, *, is_silent: bool) -> None:
        match self._observations.get(name):
            case Reporting(report, is_reachable, was_silent) if (is_reachable, was_silent) != (False, is_silent):
                self._observations.record(name, Reporting(report, is_reachable=False, is_silent=is_silent))
            case Starting(was_silent) if was_silent != is_silent:
                self._observations.record(name, Starting(is_silent))

    async def _check_rank_process(self, name: HostName) -> None:
        """Mark an unresponsive host as dead if its rank process is also gone, since no exit report will arrive."""
        observed = self._observations.get(name)
        if not isinstance(observed, Reporting) or observed.report.rank.pid == 0:
            return  # it may not have started its rank yet
        place = NodeAffinitySchedulingStrategy(observed.report.node, soft=False)
        with contextlib.suppress(RayError):
            ref = has_processes.options(scheduling_strategy=place).remote(mark_of(name.job, name.number))
            if not await await_result(ref.future(), CALL_TIMEOUT_SECONDS):
                await asyncio.wrap_future(self._death_pool.submit(self._record_death, name, Reason.of("rank_gone")))

    def _end(self, name: HostName, node: str) -> None:
        try:
            self._observations.record(name, self._terminate(name, node))
        except RayError as error:
            log.warning("end failed", host=str(name), error=repr(error))
            self._observations.record(name, Dead(Reason.of("node_unresponsive"), False, False, is_away=True))
        finally:
            with self._lock:
                self._ending.discard(name)

    def _terminate(self, name: HostName, node: str) -> Dead:
        """Terminate a host: ask it to stop its process tree, kill the actor, then kill any orphaned processes."""
        handle = self._handles.get(name) or find_actor(name)
        is_cleaned_up = False
        if handle is not None:
            if isinstance(self._observations.get(name), Reporting):
                with contextlib.suppress(RayError):
                    is_cleaned_up = bool(ray.get(handle.end.remote(), timeout=CALL_TIMEOUT_SECONDS * 2))
            ray.kill(handle, no_restart=True)
        if not is_cleaned_up:
            if not is_alive(node):
                return Dead(Reason.of("node_gone"), True, False)
            place = NodeAffinitySchedulingStrategy(node, soft=False)
            folder = str(folder_of(self._scratch, name.job, name.number))
            ref = clear_host.options(scheduling_strategy=place).remote(mark_of(name.job, name.number), folder)
            if not ray.get(ref, timeout=CALL_TIMEOUT_SECONDS * 3):
                return Dead(Reason.of("processes_unkillable"), False, False, is_away=True)
        return Dead("ended", False, True)

    def _encode_once(self, command: Command) -> tuple[bytes, Any]:
        """Return a command's encoding, and either that or a reference to it."""
        last, data, argument = self._last_command
        if command is not last and (encoded := encode(command)) != data:
            data = encoded
            argument = ray.put(data) if len(data) > MAX_INLINE_BYTES else data
        self._last_command = command, data, argument
        return data, argument

    def _admit_command(self, name: HostName, data: bytes) -> bool:
        """Return whether a command is due. The reconciler repeats it in each pass until a report shows its effect."""
        now = time.monotonic()
        with self._lock:
            recent = {sent: until for sent, until in self._recent_commands.get(name, {}).items() if now < until}
            self._recent_commands[name] = {data: now + CALL_TIMEOUT_SECONDS} | recent
        return data not in recent

    def _finish_command(self, name: HostName, data: bytes, call: Future[bytes | None], *, is_plan: bool) -> None:
        """Allow a command's repetition, unless it is a plan that the host has accepted. Ray's thread calls this."""
        if (error := call.exception()) is not None:
            log.warning("tell failed", host=str(name), error=repr(error))
        elif (answer := call.result()) is not None:
            log.warning("the host refused", host=str(name), why=decode(Refused, answer).why)
        elif is_plan:
            return
        with self._lock:
            self._recent_commands.get(name, {}).pop(data, None)


def summarize_actor_error(text: str) -> str:
    """Extract the cause from an actor death message, skipping its generic first line."""
    if isinstance(text, Reason):
        return text
    if full := FULL.search(text):
        used, total = (int(part) / 1e9 for part in full.groups())
        return Reason.of("heard_full", used=f"{used:.1f}", total=f"{total:.1f}")
    lines = [line.strip() for line in text.strip().splitlines() if line.strip()]
    details = [line for line in lines[1:] if not FIELD.match(line)]
    return " ".join(details or lines)[:300]
