"""Rehearsal of a large job: 1,024 ranks, the 19,000 tensors of Qwen3-30B-A3B, and 500,000 steps.

No single machine can run that job, so each level keeps some of its dimensions and simulates the rest. All levels run
Muster's own code on real contents.

**Real ranks.** 34 ranks, the fewest with the hierarchical all-reduce, and two replacements run the fine-tuning recipe
as processes in eager mode, with tensor-parallel degree 2 and LoRA on the default projections. The model has the 18,867
tensors of Qwen3-30B-A3B, but in 12 layers of 521 experts instead of 48 of 128, with a width of 8. A step has one sample
of 3 tokens per replica. Each of the four steps runs in another generation: a rank is killed and a new replica joins, a
second is killed as a checkpoint begins and the two orphaned peers form a replica, and the job shrinks by that replica.
The final weights and the sample ledger must equal one rank's. A local run takes the place of the controller and the
hosts, and the conformance check is off.

**Protocol.** Up to 1,024 members run a rank's own session and training loop over loopback connections: the rendezvous,
three steps, a regroup after one member is killed and replaced, a checkpoint, and the final hash. They have the recipe's
tensor names, and one micro-batch each with its default metrics. The passes, the optimizer, the hosts and the controller
are simulated. Each tensor has one element. No gradient passes through the host, as with HCCL, so beyond 32 ranks a step
exchanges only headers. Up to 32 members share a process as threads, and their polling intervals are stretched to match
the oversubscription. A phase's row has the mean CPU time of a rank, that of the slowest training thread, and the most
bytes that a rank sent or received. Failure detection is the CPU time along the longest chain of ranks that noticed each
other's exit. A heartbeat is what HCCL adds each second.

**DeepSeek.** The Protocol level on 1,024 members, with the 45,395 tensors of DeepSeek-V3 without multi-token
prediction. These include 58 routers' biases, whose updates are all-reduced through the host at their real size. The
layout is Qwen's, for comparison: the real weights would need a larger replica.

**Time.** The controller, the databases on PostgreSQL and the API take the guide's 256-rank job through 500,000 steps of
9 s on a simulated clock, beside other teams' jobs. It meets 30 failures, node replacements, a controller failover, a
second phase and a branch. A shorter job has 1,024 ranks. The cluster and the ranks are simulated. Their reports,
records and manifests have the real sizes, and each tensor has one element. Most steps pass in jumps, in which one rank
reports them instead of 16, and periodic checkpoints are entered as already deleted. The steady state is measured at the
real rates, early and late. Ray's calls are measured separately, with two actors that answer for 1,024 hosts. That omits
the hosts' separate connections, and Ray's lists of 128 nodes and of the hosts. The controller's CPU time omits
PostgreSQL's. `muster diff` compares the long job with itself. Each job's page is timed in headless Chromium on the same
machine, from the navigation until its charts, ranks, events and log are drawn, without its periodic refreshes.
"""

import argparse
from collections.abc import Callable
from functools import partial

from benchmarks.studies.output import print_header
from benchmarks.studies.rehearsal import long_job, protocol, real_ranks

LEVELS: dict[str, Callable[[], None]] = {
    "ranks": real_ranks.measure,
    "protocol": protocol.measure,
    "deepseek": partial(protocol.measure, [protocol.DEEPSEEK]),
    "time": long_job.measure,
}


def main() -> None:
    """Run the selected levels. Each raises RuntimeError on a wrong result."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=LEVELS, nargs="+", help="run only these levels")
    options = parser.parse_args()
    for level in options.only or LEVELS:
        print_header(f"Level: {level}", "Result")
        LEVELS[level]()


if __name__ == "__main__":
    main()
