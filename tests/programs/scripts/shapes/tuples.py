"""A thread that is always in the middle of `tuple(generator)`, as a data pipeline's often is."""

import queue
import sys
import threading


def hold_unfinished_tuples(report_error):
    """Finish a tuple whenever a function of `gc` returns, while its result is still alive. Return a stop function."""
    waiting, proceed = queue.SimpleQueue(), queue.SimpleQueue()

    def items():
        yield []
        waiting.put(None)
        yield proceed.get()

    def build():
        while True:
            try:
                if tuple(items())[1] == "stop":
                    return
            except SystemError as error:
                report_error(error)

    def interleave(frame, event, function):
        if event == "c_return" and function.__module__ == "gc":
            proceed.put("finish")
            waiting.get()

    def stop():
        sys.setprofile(None)
        proceed.put("stop")

    threading.Thread(target=build, daemon=True).start()
    waiting.get()
    sys.setprofile(interleave)
    return stop
