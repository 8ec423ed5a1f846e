"""Jobs on a service whose node has emulated NPUs."""

import os
import shutil
import signal
from dataclasses import dataclass
from pathlib import Path

import psutil

from tests.cann.node import Node
from tests.support.e2e.jobs import AT_MOST_TWO, ONE, lived, wait_step
from tests.support.eventually import eventually
from tests.support.messages import has_code
from tests.support.service_fixture import Muster
from workers.common.local_spec import read_spec
from workers.host.hang_evidence import _stack

ON_NPU = {"resources": {"npu": 1}, "conformance": "off"}


@dataclass(frozen=True, slots=True)
class NpuService(Muster):
    node: Node

    def start(self, code, spec, **changes):
        """Submit a job that runs on one NPU, unless the changes say otherwise."""
        defaults = {name: value for name, value in read_spec(code).items() if name != "epochs"}
        return self.client.submit(defaults | ON_NPU | {"ranks": ONE} | spec | changes, code)["id"]

    def finish(self, job):
        ended = self.client.wait(job, 900)
        assert ended["phase"] == "SUCCEEDED", ended["failure"] or ended["reason"]
        return ended["result"]

    def list_losses(self, job):
        points = {point["step"]: point["value"] for point in self.client.rows(job, "metrics", name="loss")}
        return [points[step] for step in sorted(points)]

    def list_events(self, job):
        return [event["text"] for event in self.client.rows(job, "events")]

    def wait_node(self, condition):
        return eventually(lambda: next(filter(condition, self.client.nodes()), None), 60)


class GatedJob:
    """A job on two NPUs that trains only the few steps that each change needs, until `finish`."""

    def __init__(self, service, folder, code, spec, **changes):
        self.service = service
        self.client = service.client
        self._gate = folder / "gate"
        self._gate.write_text("0")
        code = shutil.copytree(code, folder / "code", ignore=shutil.ignore_patterns("__pycache__"))
        shutil.copy(Path(__file__).with_name("gated_program.py"), code)
        environment = {"GATE": str(self._gate), **changes.pop("environment", {})}
        changes = {"program": "gated_program:build", "ranks": AT_MOST_TWO, "environment": environment} | changes
        self.id = service.start(code, spec, **changes)
        self.wait_training(changes["ranks"]["initial"], **changes.get("layout", {}))

    def wait_training(self, ranks=2, after=0, **layout):
        """Wait until a generation later than `after` has trained with these ranks and degrees, and return it."""
        degrees = {"tensor": 1, "stages": 1, "optimizer": 1} | layout

        def find_generation():
            job = wait_step(self.service, self.id, 0)
            last = lived(self.service, self.id)[-1]
            shown = [row["generation"] for row in self.client.rows(self.id, "ranks")]
            has_shape = shown == [last["number"]] * ranks and degrees.items() <= last["layout"].items()
            has_trained = job["generation"] == last["number"] > after and job["step"] > last["from_step"]
            return has_shape and has_trained and last

        self.generation = self._wait(find_generation)
        return self.generation

    def list_ranks(self):
        return [psutil.Process(row["pid"]) for row in self.client.rows(self.id, "ranks")]

    def list_devices(self):
        return [int(rank.environ()["ASCEND_RT_VISIBLE_DEVICES"]) for rank in self.list_ranks()]

    def change_layout(self, **layout):
        """Change the layout, and check that the ranks keep their processes."""
        ranks = set(self.list_ranks())
        self.client.layout(self.id, **layout)
        self.wait_training(len(ranks), **layout)
        assert set(self.list_ranks()) == ranks

    def scale(self, ranks):
        self.client.scale(self.id, ranks)
        self.wait_training(ranks)

    def kill_rank(self):
        """Kill the last rank, and return the cause that the job reports."""
        os.kill(self.list_ranks()[-1].pid, signal.SIGKILL)
        return self.wait_failure("RANK_CRASH")

    def inject(self, fault, **options):
        """Give the last rank's device a fault, let the job run into it, and return the device."""
        device = self.list_devices()[-1]
        self.service.node.inject(fault, device, **options)
        self._advance_gate()
        return device

    def lose_device(self):
        """Lose the last rank's device, check that the job names the fault, and return the device."""
        device = self.inject("lost")
        ended = self._wait_end()
        if ended["outcome"] == "RANK_CRASH":
            assert has_code(ended["cause"], "device_error", kind="NPU")
        else:  # the node's telemetry was read before the rank's next kernel
            assert ended["outcome"] == "RESCALE", ended["cause"]
            assert has_code(ended["cause"], "device_failed", device=f"NPU {device}"), ended["cause"]
        return device

    def hang_in_all_reduce(self):
        """Hang the last rank's device during an all-reduce, where a rank usually waits for its peers."""
        self._gate.with_suffix(f".{self.list_ranks()[-1].pid}").touch()
        self._advance_gate()

    def _advance_gate(self):
        staging = self._gate.with_suffix(".new")
        staging.write_text(str(self.client.job(self.id)["step"] + 3))
        staging.replace(self._gate)

    def wait_failure(self, outcome):
        """Wait until the generation that last trained has ended with this outcome, and return its cause."""
        ended = self._wait_end()
        assert ended["outcome"] == outcome, ended["cause"]
        return ended["cause"]

    def _wait_end(self):
        def find_end():
            rows = self.client.rows(self.id, "generations")
            return next((row for row in rows if row["number"] == self.generation["number"] and row["outcome"]), None)

        return self._wait(find_end)

    def _wait(self, check):
        try:
            return eventually(check, 180)
        except AssertionError as error:
            error.add_note(self._describe())
            raise

    def _describe(self):
        """Return the job's events, and the stacks of its ranks."""
        stacks = [_stack(row["pid"]) for row in self.client.rows(self.id, "ranks")]
        return "\n".join([*self.service.list_events(self.id), *stacks])

    def wait_recovery(self, ranks=2, **layout):
        return self.wait_training(ranks, self.generation["number"], **layout)

    def finish(self):
        self._gate.unlink()
        return self.service.finish(self.id)
