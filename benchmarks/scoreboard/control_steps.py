"""A script that runs two steps of a tree's rehearsal, and prints the second one's costs: `PACKAGE RANKS`."""

import json
import sys
from contextlib import closing
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

from workers.common.wire.fingerprints import Fingerprint
from workers.common.wire.protocol import Layout

COMPARED_METRICS = ("gradient_norm", "tokens")


def run_steps(package: str, ranks: int) -> dict[str, object]:
    """Return the mean CPU time and the most traffic of a rank, and the records that the second step commits."""
    model = import_module(f"{package}.tensors").Model()
    scenario = import_module(f"{package}.protocol").Scenario("weights 16", ranks, Layout(weights=16), model)
    create_job = import_module(f"{package}.member_job").MemberJob
    with TemporaryDirectory() as folder, closing(create_job(scenario, Path(folder))) as job:
        job.start()
        job.advance(job.plan_generation())
        job.advance("continue")
        step = job.advance("continue")
    if stopped := [member.host for member in step.members if member.report.state != "training"]:
        raise RuntimeError(f"hosts {stopped} have stopped training")
    records = [record for member in step.members for record in member.records if record.step == 1]
    metrics = {(each.name, each.value) for each in records if each.name in COMPARED_METRICS}
    digests = {
        (each.kind, Fingerprint.from_text(each.name).gradients) for each in records if each.kind == "fingerprint"
    }
    traffic = max(max(member.sent, member.received) for member in step.members)
    return {"seconds": step.seconds / ranks, "bytes": traffic, "records": sorted(metrics | digests)}


if __name__ == "__main__":
    print(json.dumps(run_steps(sys.argv[1], int(sys.argv[2]))))
