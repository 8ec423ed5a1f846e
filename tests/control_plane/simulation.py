"""Randomized crash simulation of the control plane.

Runs random schedules of events (happenings.py) and checks the invariants of run.py. For a longer run than the test's,
use `python -m tests.control_plane.simulation --schedules 100000`.
"""

import argparse
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from itertools import chain
from pathlib import Path
from random import Random

from service.cluster.names import HostName
from service.control.state.job import TERMINAL
from service.control.state.observation import Node
from service.control.state.teams import Team
from service.errors import Conflict
from service.store.job_state.requests import RequestStore
from service.store.resources.cordons import CordonStore
from service.store.resources.teams import TeamStore
from tests.control_plane.autoscaled import autoscaling
from tests.control_plane.bad_nodes import bad_nodes
from tests.control_plane.buggy_jobs import buggy_jobs, passing_alarms
from tests.control_plane.database_failures import database_failures
from tests.control_plane.happenings import happenings
from tests.control_plane.run import SETTLE, Broken, Run
from tests.support.builders import put_team, spec
from tests.support.databases import put_files
from workers.common.release import RELEASE, UNREPORTED_RELEASE, parse_release
from workers.common.spec.model import Layout
from workers.common.wire.protocol import Plan

MAX_TURNS = 20


def run_schedule(folder: Path, seed: int, schedule: Callable[[Run], None] | None = None) -> list[str]:
    """Run one schedule. Raises Broken with the event history if an invariant is violated."""
    run = Run(folder, Random(seed))
    try:
        (schedule or anything)(run)
        run.wake_sleeper()
        run.settle()
    except (Broken, AssertionError) as error:
        raise Broken(f"seed {seed}: {error}; happened: {run.log}") from error
    finally:
        run.engine.dispose()
        for controller in (run.controller, run.sleeper):
            if controller is not None:
                controller.close()
    return run.log


def anything(run: Run) -> None:
    """Apply random events in any order."""
    options = happenings(run)
    options[0][2]()
    for _ in range(run.random.randint(5, MAX_TURNS)):
        name, act = run.random.choices([(n, a) for _, n, a in options], [w for w, _, _ in options])[0]
        run.log.append(name)
        act()
        _pass(run)


def lone_losses(run: Run) -> None:
    """Remove one rank or node at a time from a job with redundancy, which must never restart from a checkpoint."""
    layout = run.random.choice(({}, {"tensor": 2}, {"optimizer": 2}))
    each = 2 if layout else 1
    ranks = {"initial": 2 * each, "min": each, "max": 4}
    # The job fits on the first node. After any one node loss, the rest can hold each partition twice.
    run.world.nodes = {
        name: Node(name, f"node-{name}", {"CPU": cpus}) for name, cpus in {"a": 6, "b": 3, "c": 3}.items()
    }
    run.jobs.append("j0")
    run.world.redundant.add("j0")
    RequestStore(run.engine).submit("j0", spec(redundancy=1, layout=layout, ranks=ranks), run.now)
    for _ in range(SETTLE):
        if run.phases.get("j0") in TERMINAL:
            break
        if run.random.random() < 0.1:
            run.burn()
        if run.trains("j0") >= 2 * each and run.random.random() < 0.5:
            victim = run.random.choice(sorted(name for name, host in run.world.hosts.items() if host.is_well))
            act = run.random.choice((run.world.kill_rank, run.world.kill_host, run.lose_node_of))
            run.log.append(f"{act.__name__} {victim}")
            act(victim)
        _pass(run)
        run.world.return_nodes()
    run.check_in_place("j0")


def leftovers(run: Run) -> None:
    """Remove and restore nodes. The survivors of a replica must train degraded or wait for replacements."""
    layout = run.random.choice(({"tensor": 2}, {"tensor": 2, "stages": 2}))
    ranks = 4 if len(layout) == 1 else 8
    run.world.nodes = {name: Node(name, f"node-{name}", {"CPU": 1}) for name in "abcdefgh"[:ranks]}
    run.jobs.append("j0")
    changes = {"layout": layout | {"min": 1}, "ranks": {"initial": ranks, "max": ranks}, "steps": 60}
    RequestStore(run.engine).submit("j0", spec(**changes), run.now)
    for _ in range(SETTLE):
        if run.phases.get("j0") in TERMINAL:
            break
        if run.random.random() < 0.1:
            run.burn()
        if run.trains("j0") and run.random.random() < 0.15:
            alive = [name for name, node in run.world.nodes.items() if node.is_alive]
            if len(alive) > 1 and run.random.random() < 0.6:
                victim = run.random.choice(alive)
                run.log.append(f"lose {victim}")
                run.world.lose_node(victim)
            else:
                run.world.return_nodes()
        _pass(run)


def choosing(run: Run) -> None:
    """Run `layout: auto` while nodes and requested rank counts change."""
    run.world.nodes = {name: Node(name, f"node-{name}", {"CPU": 1}) for name in "abcdef"}
    run.jobs.append("j0")
    changes = {"layout": "auto", "shards": 6, "ranks": {"initial": 4, "max": 6}, "steps": 120}
    wishes = RequestStore(run.engine)
    wishes.submit("j0", spec(**changes, scaling={"patience": run.random.choice((0, 60))}), run.now)
    for _ in range(SETTLE):
        if run.phases.get("j0") in TERMINAL:
            break
        if run.random.random() < 0.1:
            run.burn()
        if run.trains("j0") and run.random.random() < 0.1:
            match run.random.choice(("lose", "return", "scale", "layout", "kill standby")):
                case "lose":
                    run.world.lose_node(run.random.choice("abcdef"))
                case "return":
                    run.world.return_nodes()
                case "kill standby":
                    run.world.kill_standby(run.random.choice(sorted(run.world.hosts)))
                case "scale":
                    wishes.scale("j0", run.random.choice((1, 2, 3, 4, 5, 6, None)), run.now)
                case _:
                    wishes.set_layout("j0", run.random.choice((Layout(), Layout(choice="auto"))), run.now)
        _pass(run)


def sharing(run: Run) -> None:
    """Let three teams compete through crashes and faults. Then demand is constant, and at last it is one full quota."""
    random = run.random
    teams = TeamStore(run.engine)
    wishes = RequestStore(run.engine)
    run.world.nodes = {name: Node(name, f"node-{name}", {"CPU": 3}) for name in "ab"}
    run.world.scales = True
    run.limits = {"red": random.choice((3, 4)), "green": random.choice((2, 6))}
    for name, quota in {"red": {"CPU": 3}, "green": {"CPU": 2}, "default": {}}.items():
        put_team(
            teams, Team(name, quota, {"CPU": run.limits[name]} if name in run.limits else {}, random.choice((1, 2)))
        )
    teams.configure(policy=random.choice(("elastic", "elastic", "fifo")), min_runtime=random.choice((0, 5)))

    def submit(team: str, least: int, initial: int, **changes: object) -> str:
        ranks = {"initial": initial, "min": least, "max": 4}
        never = {"every_steps": 0, "every_seconds": 0}
        timeouts = {"scaling": {"patience": 2}, "limits": {"park_for": 60}}  # over before the allocation is checked
        made = spec(ranks=ranks, steps=1_000_000, checkpoint=never, **timeouts, **changes)
        run.jobs.append(job := f"j{len(run.jobs)}")
        return wishes.submit(job, made, run.now, team=team)

    for _ in range(30):
        if len(run.jobs) < 6 and random.random() < 0.3:
            least = random.choice((1, 1, 2, 3))
            priority = random.choice(("low", "normal", "normal", "urgent"))
            submit(random.choice(("red", "green", "default")), least, random.randint(least, 4), priority=priority)
        if random.random() < 0.2:
            run.burn()
        if run.world.hosts and random.random() < 0.1:
            run.world.kill_rank(random.choice(sorted(run.world.hosts)))
        _pass(run)
    run.advance(50, seconds=3.0)
    launches = run.count_launches()
    run.advance(15, seconds=60.0)
    assert run.count_launches() == launches, "constant demand does not reach a constant allocation"
    for job in run.jobs:
        with suppress(Conflict):
            wishes.cancel(job, run.now)
    for cordon in CordonStore(run.engine).list_active():  # the random kills may have quarantined a node
        CordonStore(run.engine).open(cordon.node, run.now)
    full = [submit("red", 3, 3), submit("green", 2, 2)]
    run.advance(30)
    assert run.trains(full[0]) >= 3 and run.trains(full[1]) >= 2, "quota has leaked"  # noqa: PT018
    for job in full:
        wishes.cancel(job, run.now)


def upgrading(run: Run) -> None:
    """Upgrade the nodes one by one, through crashes and faults. The controller learns of each upgrade only later."""
    random = run.random
    world = run.world
    wishes = RequestStore(run.engine)
    world.nodes = {name: Node(name, f"node-{name}", {"CPU": 2}) for name in "abc"}
    world.installed = dict.fromkeys("abc", UNREPORTED_RELEASE)
    for job in ("j0", "j1"):
        layout = random.choice(({}, {}, {"tensor": 2}))
        ranks = {"initial": random.choice((2, 4)), "min": 2, "max": 4}
        timeouts = {"scaling": {"patience": 2}, "limits": {"park_for": 3}, "backoff": {"STARTUP": {"most": 5}}}
        run.jobs.append(job)
        wishes.submit(job, spec(layout=layout, ranks=ranks, steps=40, **timeouts), run.now)
    for _ in range(40):
        node = random.choice("abc")
        match random.choice(("in place", "restart", "kill", "fuse", "poll", "poll", *["nothing"] * 8)):
            case "in place":
                world.installed[node] = RELEASE
            case "restart":
                world.lose_node(node)
                world.installed[node] = RELEASE
            case "kill" if world.hosts:
                world.kill_rank(random.choice(sorted(world.hosts)))
            case "fuse":
                run.burn()
            case "poll":
                world.poll_releases()
        _pass(run)
        world.return_nodes()
    world.installed.clear()
    world.poll_releases()
    for job in run.jobs:
        releases = [world.hosts[HostName(job, plan.members[0].host)].release for plan in _list_plans(run, job)]
        assert releases == sorted(releases, key=parse_release), f"{job} has returned to an older release"


def _list_plans(run: Run, job: str) -> list[Plan]:
    return [run.world.plans[key] for key in sorted(run.world.plans) if key[0] == job]


def _pass(run: Run) -> None:
    """Advance time and run one controller iteration."""
    run.world.advance()
    run.now += timedelta(seconds=run.random.choice((0.05, 0.3, 1.1, 3.0)))
    run.turn()


@contextmanager
def databases() -> Iterator[Path]:
    """Create empty databases in a folder, on a memory file system if there is one."""
    base = "/dev/shm" if Path("/dev/shm").is_dir() else None
    with tempfile.TemporaryDirectory(prefix="muster-sim-", dir=base) as name:
        put_files(Path(name))
        yield Path(name)


SPECIAL_KINDS = (
    (lone_losses, upgrading, passing_alarms),
    (leftovers, bad_nodes),
    (choosing, database_failures),
    (sharing, buggy_jobs),
)
"""The kinds of schedule that follow the random one, by the remainder of the seed."""
KINDS = {kind.__name__: kind for kind in (anything, autoscaling, *chain.from_iterable(SPECIAL_KINDS))}


def run_seed(seed: int, kinds: Sequence[str] = ()) -> str | None:
    """Run a seed's schedules, and return the broken invariant, if any.

    By default, these are the random one and some of the special kinds. Given `kinds` take turns, one per seed.
    """
    rare = (autoscaling,) if seed % 8 == 2 else ()  # it takes three times as long as the random one
    usual = (anything, *SPECIAL_KINDS[seed % len(SPECIAL_KINDS)], *rare)
    try:
        for schedule in [KINDS[kinds[seed % len(kinds)]]] if kinds else usual:
            with databases() as folder:
                run_schedule(folder, seed, schedule)
    except Broken as error:
        return f"{schedule.__name__}, {error}"
    return None


def run_many(first: int, count: int, kinds: Sequence[str]) -> list[str]:
    """Run schedules with one process per core, and return the failures. Progress shows where to resume with --first."""
    seeds = range(first, first + count)
    broken = []
    with multiprocessing.get_context("spawn").Pool(os.cpu_count()) as pool:
        for seed, text in zip(seeds, pool.imap(partial(run_seed, kinds=kinds), seeds), strict=True):
            broken += [text] if text else []
            if text or seed % 50 == 49:
                sys.stderr.write(f"{text or f'seeds {first} to {seed}: {len(broken)} broken'}\n")
    return broken


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--schedules", type=int, default=1000)
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--kinds", nargs="+", choices=KINDS, default=[], help="run only these, one per seed in turn")
    chosen = parser.parse_args()
    began = time.monotonic()
    broken = run_many(chosen.first, chosen.schedules, chosen.kinds)
    sys.stdout.write(f"{chosen.schedules} schedules, {len(broken)} broken, {time.monotonic() - began:.0f} s\n")
    return 1 if broken else 0


if __name__ == "__main__":
    sys.exit(main())
