"""The rank of a planning job (`goal: plan`), which measures a cost profile instead of training.

The first rank builds the program as for training, so it reports the same errors. A rank on a second node takes part
only in the link measurement.
"""

import msgspec

from workers.collectives.links import Listener
from workers.collectives.timing import pair_of, time_link
from workers.common.storage.lineage import put_result, survey_key
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.protocol import Work
from workers.common.wire.reports import Result
from workers.rank.host_channel import HostChannel
from workers.rank.profiling.cost_profile import survey


def measure(work: Work, channel: HostChannel, listener: Listener) -> None:
    """Store the cost profile and finish the job."""
    channel.update_report(state="ready", address=listener.address)
    plan = channel.wait_plan(0)
    pair, is_first = pair_of(plan), plan.members[0].host == work.host
    link = None if pair is None or pair.member(work.host) is None else time_link(pair, work.host, listener)
    if not is_first:
        channel.wait_plan(plan.generation)  # blocks until the host terminates this rank
        return
    channel.update_report(state="building")
    storage, nothing = open_job_storage(work.storage), Result(0, 0, {}, "", "", 0)
    storage.put(survey_key(work.job), msgspec.json.encode(msgspec.structs.replace(survey(work), link=link)))
    put_result(storage, work.job, msgspec.to_builtins(nothing))
    channel.update_report(state="finished", generation=plan.generation, lived=plan.generation, result=nothing)
