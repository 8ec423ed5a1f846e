"""A signal, such as a preemption notice, does not disturb a running kernel."""

import subprocess
import sys

import pytest

from service.settings import ROOT

pytestmark = [pytest.mark.mindspore]
INTERRUPTED_MATMULS = """
import os, signal
import numpy as np
from mindspore import Tensor, ops
from workers.compute.device.runtime import choose_device, set_mode
from workers.compute.internals.thread_pools import run_kernels_inline
from workers.rank.notice import on_notice

on_notice(print)
choose_device(1)
set_mode("eager")
run_kernels_inline()
x, weight = (Tensor(np.random.default_rng(0).random((rows, 576), np.float32)) for rows in (128, 1536))
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.0005, 0.0005)
print(len({ops.MatMul(transpose_b=True)(x, weight).asnumpy().tobytes() for _ in range(150)}), flush=True)
os._exit(0)
"""


def test_signals_within_a_matmul_do_not_corrupt_memory():
    assert subprocess.check_output([sys.executable, "-c", INTERRUPTED_MATMULS], cwd=ROOT, text=True).split()[-1] == "1"
