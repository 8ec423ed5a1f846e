"""Random events between reconciliation steps of the simulated control plane, and their frequencies."""

from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any

from service.errors import Conflict, NotFound
from service.store.job_state.profiles import ProfileStore
from service.store.job_state.requests import RequestStore
from tests.control_plane.run import Run
from tests.support.builders import spec
from workers.common.spec.model import Layout


def happenings(run: Run) -> list[tuple[float, str, Callable[[], None]]]:  # noqa: C901 - one small act after another
    """Return the possible events between two reconciliations, with their weights."""
    random = run.random
    world = run.world
    wishes = RequestStore(run.engine)
    pairs = set[str]()

    def submit() -> None:
        job = f"j{len(run.jobs)}"
        run.jobs.append(job)
        if random.random() < 0.15:
            world.bugs[job] = random.randint(0, 11)
        first = random.randint(1, 3)
        ranks = {"initial": first, "min": random.randint(1, first), "max": 4}
        if random.random() < 0.3:  # even rank counts, so that a layout can partition the state over pairs
            pairs.add(job)
            ranks = {"initial": 2, "min": 2, "max": 4}
        changes: dict[str, Any] = {}
        if random.random() < 0.3:  # full replicas of one or two ranks, with or without redundancy
            layout = random.choice(({}, {"tensor": 2}, {"optimizer": 2}))
            each = 2 if layout else 1
            (pairs.add if layout else pairs.discard)(job)
            changes = {"redundancy": random.randint(0, 1), "layout": layout}
            ranks = {"initial": 2 * each, "min": random.choice((1, 2)) * each, "max": 4}
            if layout and random.random() < 0.5:  # a degraded replica of one rank is allowed
                changes["layout"] = layout | {"min": 1}
                ranks["min"] = 1
            if changes["redundancy"]:
                world.redundant.add(job)
        if not changes and random.random() < 0.3:
            changes = {"layout": "auto", "steps": 40}
            pairs.discard(job)
        scaling = {"patience": random.choice((0, 2, 60))}
        balance = random.choice(("even", "measured"))
        limits = {"park_for": random.choice((3, 600))}
        changes["priority"] = random.choice(("low", "normal", "normal", "high"))
        changes["on_anomaly"] = random.choice(("fail", "skip", "rollback"))
        wishes.submit(job, spec(ranks=ranks, limits=limits, scaling=scaling, balance=balance, **changes), run.now)

    def wish(kind: str) -> None:
        job = random.choice(run.jobs)
        with suppress(Conflict):
            match kind:
                case "cancel":
                    wishes.cancel(job, run.now)
                case "pause":
                    wishes.pause(job, random.random() < 0.5, run.now)
                case "layout":
                    schedule = random.choice(("1f1b", "gpipe"))
                    copies = random.randint(1, 2) if job in pairs else 1
                    wishes.set_layout(job, Layout(schedule=schedule, optimizer=copies), run.now)
                case "save":
                    wishes.save(job, run.now)
                case _:
                    wishes.scale(job, random.choice((2, 4, None) if job in pairs else (1, 2, 3, None)), run.now)

    def leave() -> None:
        with suppress(Conflict, NotFound):
            wishes.leave(random.choice(run.jobs), random.randint(0, 2))

    def profile() -> None:
        with suppress(Conflict):
            ProfileStore(run.engine).begin(random.choice(run.jobs), 5, run.now)

    def strike(act: Callable[[Any], None]) -> None:
        if world.hosts:
            act(random.choice(sorted(world.hosts)))

    def sleep() -> None:
        if run.controller is not None and run.sleeper is None:
            run.controller.fuse.left = None
            run.sleeper = run.controller
            run.controller = None

    def cut() -> None:
        jobs = {name.job for name in world.hosts}
        names = [name for name in world.hosts if name.job == random.choice(sorted(jobs))] if jobs else []
        if len(names) > 1:
            world.cuts.append(set(random.sample(sorted(names), 2)))

    def set_clock() -> None:
        run.now += timedelta(hours=random.choice((-1, 1)))

    def away() -> None:
        world.is_away = not world.is_away

    return [
        (1.0, "submit", submit),
        (1.5, "scale", lambda: wish("scale")),
        (0.4, "cancel", lambda: wish("cancel")),
        (0.5, "pause", lambda: wish("pause")),
        (0.5, "save", lambda: wish("save")),
        (0.5, "profile", profile),
        (0.8, "layout", lambda: wish("layout")),
        (0.3, "kill standby", lambda: strike(world.kill_standby)),
        (0.8, "leave", leave),
        (0.5, "notice", lambda: strike(world.notify)),
        (2.0, "kill rank", lambda: strike(world.kill_rank)),
        (1.0, "kill host", lambda: strike(world.kill_host)),
        (0.5, "lose node", lambda: world.lose_node(random.choice(("a", "b")))),
        (0.7, "nodes", world.return_nodes),
        (4.0, "fuse", run.burn),
        (0.6, "sleep", sleep),
        (0.8, "wake", run.wake_sleeper),
        (0.3, "away", away),
        (0.7, "cut", cut),
        (0.2, "clock", set_clock),
        (8.0, "nothing", lambda: None),
    ]
