"""Entry point of MindSpore's scheduler process (`MS_ROLE=MS_SCHED`). Unlike under msrun, it runs no user code."""

import os
import signal
import sys

from workers.common.processes import end_with_parent


def main(rank_pid: int) -> None:
    """Serve the rendezvous until the rank that started this process exits."""
    end_with_parent()
    if os.getppid() != rank_pid:
        return
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # preempted ranks still need it while they save a checkpoint
    import mindspore as ms  # only now, because the import takes seconds
    from mindspore.communication import init

    ms.set_device("CPU")
    init()


if __name__ == "__main__":
    main(int(sys.argv[1]))
