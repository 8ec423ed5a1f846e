"""Cluster implementation on detached, named Ray actors.

One thread per host long-polls for reports, and hosts are terminated in the background. Actor calls use keyword
arguments only: Ray cannot load the class of an actor from another release, and then rejects positional arguments.
"""

import contextlib
import re
import threading
import time
from collections.abc import Callable, Container, Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import msgspec
import ray
import structlog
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
from workers.common.wire.protocol import Command, decode, encode
from workers.common.wire.reports import Batch, Refused
from workers.host.process import folder_of, mark_of

REPORT_WAIT_SECONDS = 0.5
"""Long-poll duration of a report call. If nothing changes, the response carries only the training progress."""
MAX_REPORTS_PER_SECOND = 256
"""The routine report calls of one job. Each costs the controller CPU time, so a larger job has longer polls."""
UNREACHABLE_SECONDS = 2.5
"""Additional wait after the long poll before a host counts as unreachable (not necessarily dead)."""
UNRESPONSIVE_AFTER_CALLS = 3
"""Consecutive missed calls before a host counts as unresponsive. Its rank is excluded if peers wait for it."""
CALL_TIMEOUT_SECONDS = 10.0
DRAIN_TIMEOUT_SECONDS = 3.0
"""Short, because draining blocks the reconcile loop. Records that arrive too late stay on their host."""
NODES_POLL_SECONDS = 1.0
NODES_STALE_SECONDS = 10.0
FIELD = re.compile(r"(class_name|actor_id|pid|name|namespace|ip): ")
"""Prefixes of lines that only identify the actor."""
FULL = re.compile(r"Memory usage (\d+)B exceeded threshold of .* of (\d+)B limit")

log = structlog.get_logger()


def connect(address: str) -> None:
    """Connect to Ray as a driver. A node of the cluster must run on this machine."""
    ray.init(address=address, namespace=NAMESPACE, log_to_driver=False, logging_level="ERROR")


def choose_report_wait(hosts: int) -> float:
    """Return the long-poll duration for a job with this many hosts, in seconds. An update ends a poll at once."""
    return max(REPORT_WAIT_SECONDS, hosts / MAX_REPORTS_PER_SECOND)


class RayCluster:
    """The `Cluster` backed by the connected Ray cluster. Only the lease holder may use it."""

    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch
        self._observations = Observations()
        self._handles: dict[HostName, Any] = {}
        self._placements: dict[HostName, str] = {}
        """The node of each host that this controller launched, which may be lost before the host reports."""
        self._ending: set[HostName] = set()
        self._commands_in_flight: set[tuple[HostName, bytes]] = set()
        self._last_command: tuple[Command | None, bytes] = None, b""
        """The latest command and its encoding. All hosts get the same plan, which lists all of them."""
        self._lock = threading.Lock()
        self._is_closed = threading.Event()
        # Separate, large pools: each attempt to terminate a host on an unresponsive node blocks for a minute.
        self._command_pool = ThreadPoolExecutor(16, "tell")
        self._termination_pool = ThreadPoolExecutor(64, "end")
        self._nodes_listed_at = 0.0
        self._devices = DevicePoller()
        self._releases = ReleasePoller()
        self._workers = WorkerRequests()
        self._threads: list[threading.Thread] = []
        self._watch_once()
        self._start(self._watch, "watch")

    def capacity(self) -> Capacity:
        """See Cluster.capacity."""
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
        """See Cluster.launch."""
        name = order.name
        if self._observations.get(name) is not None:
            return
        work = msgspec.structs.replace(order.work, listen=self._addresses.get(order.node, "127.0.0.1"))
        wanted = order.resources.wanted()
        handle = (
            ray.remote(RankHostActor)
            .options(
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
            )
            .remote(encode(work), order.node, str(self._scratch), order.earlier)
        )
        self._placements[name] = order.node
        self._adopt(name, handle)

    def end(self, name: HostName, node: str) -> None:
        """See Cluster.end."""
        with self._lock:
            # The caller may not know yet that the host is being ended, or has been.
            if self._is_terminated(name):
                return
            self._ending.add(name)
        self._termination_pool.submit(self._end, name, node)

    def send_command(self, name: HostName, command: Command) -> None:
        """See Cluster.send_command."""
        with self._lock:
            if command is not self._last_command[0]:
                self._last_command = command, encode(command)
            data = self._last_command[1]
            if (name, data) in self._commands_in_flight:
                return  # already in flight: a duplicate would only occupy another thread
            self._commands_in_flight.add((name, data))
        self._command_pool.submit(self._send_command, name, data)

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
        """See Cluster.close."""
        self._is_closed.set()
        # Shutting down Ray while a call is in flight crashes this process.
        for thread in self._threads:
            thread.join()
        for pool in (self._command_pool, self._termination_pool):
            pool.shutdown(wait=True, cancel_futures=True)
        ray.shutdown()

    def _start(self, target: Callable[..., None], name: str, *args: Any) -> None:
        thread = threading.Thread(target=target, args=args, name=name, daemon=True)
        with self._lock:
            self._threads = [item for item in self._threads if item.is_alive()]
            thread.start()
            self._threads.append(thread)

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
        self._start(self._listen, str(name), name, handle)

    def _listen(self, name: HostName, handle: Any) -> None:
        after = 0
        missed = 0
        while not self._is_closed.is_set():
            wait = REPORT_WAIT_SECONDS if missed else choose_report_wait(self._observations.count(name.job))
            try:
                ref = handle.report.remote(after=after, wait=wait)
                report = decode_host_report(ray.get(ref, timeout=wait + UNREACHABLE_SECONDS))
            except (ActorUnavailableError, GetTimeoutError):
                # The host need not be dead: its last report stays, marked as unreachable.
                missed += 1
                self._mark_unreachable(name, is_silent=missed >= UNRESPONSIVE_AFTER_CALLS)
                if missed % UNRESPONSIVE_AFTER_CALLS == 0:
                    self._check_rank_process(name)
                self._is_closed.wait(REPORT_WAIT_SECONDS)
            except (ActorDiedError, ActorUnschedulableError, OutOfMemoryError) as error:
                self._record_death(name, str(error), is_full=isinstance(error, OutOfMemoryError))
                break
            except Exception as error:  # noqa: BLE001 - if this thread ended, the host's death would go unnoticed
                log.warning("report failed", host=str(name), error=repr(error))
                self._is_closed.wait(REPORT_WAIT_SECONDS)
            else:
                if not after:
                    self._releases.note_host(report)
                self._observations.record(name, Reporting(report), is_update=report.seq > after)
                after = report.seq
                missed = 0
        with self._lock:
            self._handles.pop(name, None)
            self._placements.pop(name, None)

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

    def _check_rank_process(self, name: HostName) -> None:
        """Mark an unresponsive host as dead if its rank process is also gone, since no exit report will arrive."""
        observed = self._observations.get(name)
        if not isinstance(observed, Reporting) or observed.report.rank.pid == 0:
            return  # it may not have started its rank yet
        place = NodeAffinitySchedulingStrategy(observed.report.node, soft=False)
        with contextlib.suppress(RayError):
            ref = has_processes.options(scheduling_strategy=place).remote(mark_of(name.job, name.number))
            if not ray.get(ref, timeout=CALL_TIMEOUT_SECONDS):
                self._record_death(name, Reason.of("rank_gone"))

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

    def _send_command(self, name: HostName, command: bytes) -> None:
        handle = self._handles.get(name)
        try:
            if handle is None:
                return
            answer = ray.get(handle.tell.remote(command=command), timeout=CALL_TIMEOUT_SECONDS)
        except RayError as error:
            log.warning("tell failed", host=str(name), error=repr(error))
            return
        finally:
            with self._lock:
                self._commands_in_flight.discard((name, command))
        if answer is not None:
            log.warning("the host refused", host=str(name), why=decode(Refused, answer).why)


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
