"""Fork server entry for the differential tests: a real script rank, or the script alone in plain MindSpore."""

import atexit
import io
import os
import runpy
import sys
import threading

import msgspec

from workers.compute.script import cells, objects
from workers.compute.script.aliases import CallObjects
from workers.compute.script.cells import Cells
from workers.compute.script.state import CallState
from workers.script import agreement, rank
from workers.script.fast_forward import loop, peers, spare


def keep_fields(*names):
    capture = CallState.capture

    def capture_old_fields(state):
        data, problem = capture(state)
        fields = msgspec.msgpack.decode(data)
        return msgspec.msgpack.encode({name: fields[name] for name in names}), problem

    CallState.capture = capture_old_fields
    objects.mark_in_place = lambda values: values
    CallObjects.capture_with_aliases = CallObjects.capture


def run_and_exit(channel):
    if "PLAIN_SHAPE" not in os.environ:
        agreement.POLL_INTERVAL_SECONDS = 0  # a pause takes effect at the chosen step
        if "OMITS_RENAMED" in os.environ:  # as release 0.4.0 does
            Cells.list_renamed = lambda self: None
        if "OMITS_COMPILATIONS" in os.environ:  # as release 0.5.0 does
            keep_fields("delta", "rngs", "modes")
        if "OMITS_MARKS" in os.environ:  # as release 0.6.0 does
            keep_fields("delta", "rngs", "modes", "phases", "compilations")
        if "RESTORES_NEW_MEMORY" in os.environ:  # as release 0.6.0 does
            restore_tensor = cells.restore_tensor
            cells.restore_tensor = lambda tensor, values, in_place=True: restore_tensor(tensor, values, in_place=False)
        peers.TIMEOUT_SECONDS = float(os.environ.get("PEER_TIMEOUT_SECONDS", peers.TIMEOUT_SECONDS))
        rank.OWN_LOOP_SECONDS = float(os.environ.get("OWN_LOOP_SECONDS", "3600"))
        spare.DELAY_SECONDS = float(os.environ.get("SPARE_DELAY_SECONDS", "3600"))
        loop.MAX_LOG_GIB = int(os.environ.get("MAX_LOG_GIB", loop.MAX_LOG_GIB))
        rank.run_and_exit(channel)
    # Importing Muster's modules patches nothing in MindSpore; only rank.run_and_exit does.
    sys.argv = ["train.py", os.environ["PLAIN_SHAPE"]]
    namespace = runpy.run_path("train.py", run_name="__main__")
    vars(threading)["_shutdown"]()
    atexit._run_exitfuncs()
    for value in namespace.values():
        if isinstance(value, io.IOBase):
            value.close()  # as the interpreter does at exit
    sys.stdout.flush()
    os._exit(0)


if __name__ == "__main__":  # a rank with an accelerator starts in a new interpreter
    run_and_exit(int(sys.argv[1]))
