"""In blocks mode, activations are allocated in memory that may use transparent huge pages."""

import mmap
import subprocess
import sys
from pathlib import Path

import pytest

from service.settings import ROOT

pytestmark = pytest.mark.mindspore
PRINT_FLAGS = r"""
import re, pathlib
from mindspore import ops
from workers.compute.device.runtime import choose_device, reset_modes

choose_device(1)
reset_modes("blocks")
address = (ops.ones(1 << 22) + 1).asnumpy().ctypes.data
mappings = re.findall(r"(?ms)^(\w+)-(\w+) .*?^VmFlags:(.*?)$", pathlib.Path("/proc/self/smaps").read_text())
print(*(flags for begin, end, flags in mappings if int(begin, 16) <= address < int(end, 16)))
"""


@pytest.mark.skipif(mmap.PAGESIZE != 4096 or not Path("/sys/kernel/mm/transparent_hugepage").exists(), reason="no THP")
def test_the_memory_pool_is_advised_to_use_huge_pages():
    assert "hg" in subprocess.check_output([sys.executable, "-c", PRINT_FLAGS], cwd=ROOT, text=True).split()
