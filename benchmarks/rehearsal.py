"""Rehearsal of a large job: 1,024 ranks, the 19,000 tensors of Qwen3-30B-A3B, and 500,000 steps.

No single machine can run that job, so each level keeps some of its dimensions and simulates the rest. All levels run
Muster's own code on real contents.

**Real ranks.** At least 34 rank processes, and as many as fit the memory, run the fine-tuning recipe with LoRA and
tensor-parallel degree 2, in eager mode. The model has Qwen3-30B-A3B's 48 layers of 128 experts, with a width of 8 and
3 tokens per sample. In four steps, two ranks are killed, a new replica joins, the killed ranks' peers form another, and
the job shrinks. The final weights must equal one rank's. A local run takes the place of the controller and the hosts,
and the conformance check is off.

**Protocol.** Up to 1,024 members run a rank's own session and training loop over loopback connections: the rendezvous,
three steps, a regroup after one member is killed and replaced, a checkpoint, and the final hash. They have the recipe's
tensor names, and one micro-batch each with its default metrics. The passes, the optimizer, the hosts and the controller
are simulated. Each tensor has one element, and the all-reduce's messages are empty. Up to 32 members share a process as
threads, and their polling intervals are stretched to match the oversubscription. A phase's row has the mean CPU time
of a rank, that of the slowest training thread, and the most bytes that a rank sent or received. Failure detection is
the CPU time along the longest chain of ranks that noticed each other's exit. A heartbeat is what HCCL adds each second.

**Time.** The controller, the databases on PostgreSQL and the API take the guide's 256-rank job through 500,000 steps of
9 s on a simulated clock, beside other teams' jobs. It meets 30 failures, node replacements, a controller failover, a
second phase and a branch. A shorter job has 1,024 ranks. The cluster and the ranks are simulated. Their reports,
records and manifests have the real sizes, and each tensor has one element. Most steps pass in jumps, in which one rank
reports them instead of 16, and periodic checkpoints are entered as already deleted. The steady state is measured at
the real rates, early and late. Ray's calls are measured separately, with a few actors that answer for 1,024 hosts.
`muster diff` compares the long job with itself.
"""

import sys
from collections.abc import Callable

from benchmarks.rehearsing import long_job, protocol, real_ranks
from benchmarks.report import Report, create_parser

LEVELS: dict[str, Callable[[Report], None]] = {
    "ranks": real_ranks.measure,
    "protocol": protocol.measure,
    "time": long_job.measure,
}


def main() -> int:
    """Run the selected levels."""
    parser = create_parser(__doc__)
    parser.add_argument("--only", choices=LEVELS, nargs="+", help="run only these levels")
    options = parser.parse_args()
    report = Report("rehearsal", ("level", "measurement", "result"))
    for level in options.only or LEVELS:
        LEVELS[level](report)
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
