"""What does a rank do whose job trains nothing, but measures what the network's cells take?

The first rank is built as others are, so that what keeps a program from training is said here, too. One on another node
is there to measure the way between the two. It must not choose a layout.
"""

import msgspec

from workers.collectives.links import Listener
from workers.collectives.timing import pair_of, time_link
from workers.profiling.cost_profile import survey
from workers.rank.host_channel import HostChannel
from workers.storage.folder import open_storage
from workers.storage.lineage import put_result, survey_key
from workers.wire.protocol import Work
from workers.wire.reports import Result


def measure(work: Work, channel: HostChannel, listener: Listener) -> None:
    """Keep what cells take in the job's storage, and end the job."""
    channel.say(state="ready", address=listener.address)
    plan = channel.wait_plan(0)
    pair, is_first = pair_of(plan), plan.members[0].host == work.host
    link = None if pair is None or pair.member(work.host) is None else time_link(pair, work.host, listener)
    if not is_first:
        channel.wait_plan(plan.generation)  # there is none: its host ends it with the job
        return
    channel.say(state="building")
    storage, nothing = open_storage(work.storage), Result(0, 0, {}, "", "", 0)
    storage.put(survey_key(work.job), msgspec.json.encode(msgspec.structs.replace(survey(work), link=link)))
    put_result(storage, work.job, msgspec.to_builtins(nothing))
    channel.say(state="finished", generation=plan.generation, lived=plan.generation, result=nothing)
