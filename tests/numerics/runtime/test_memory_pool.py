"""The tensors of a rank on CPUs start on cache lines, and its pool asks for huge pages."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from service.settings import ROOT

pytestmark = pytest.mark.mindspore
TWO_BLOCKS = """
import json, os, re
import mindspore as ms
from workers.compute.device.runtime import choose_device, set_mode
from workers.compute.internals.memory_pool import enlarge_pool_blocks, use_huge_pages

def describe(tensor):
    address = tensor.data_ptr()
    regions = re.findall(r"^(\\w+)-(\\w+) .*?^VmFlags:(.*?)$", open("/proc/self/smaps").read(), re.M | re.S)
    [flags] = [flags for begin, end, flags in regions if int(begin, 16) <= address < int(end, 16)]
    return address % 64, "hg" in flags.split()

choose_device(1)
set_mode("blocks")
enlarge_pool_blocks(2 << 30)
found = []
tensors = []
for _ in range(2):  # the second tensor does not fit into the first block
    tensors.append(ms.mint.empty(3 << 26, dtype=ms.float32))
    found.append(describe(tensors[-1]))
    use_huge_pages()
    found.append(describe(tensors[-1]))
print(json.dumps(found), flush=True)
os._exit(0)
"""


def test_each_block_is_aligned_and_gets_huge_pages():
    output = subprocess.check_output([sys.executable, "-c", TWO_BLOCKS], cwd=ROOT, text=True)
    has_huge_pages = Path("/sys/kernel/mm/transparent_hugepage").exists()
    assert json.loads(output.splitlines()[-1]) == [[0, False], [0, has_huge_pages]] * 2
