"""The shortest check that a process can use its device: it selects the device, and runs one compiled operator.

`python -m workers.compute.checks.first_operator npu` prints each finding as JSON for `muster doctor --device`.
"""

import gc
import sys
from typing import cast

from workers.common.errors import ProgramError
from workers.common.wire.devices import DeviceKind
from workers.common.wire.findings import write_end, write_finding
from workers.compute.checks.determinism import check_determinism
from workers.compute.device.runtime import choose_device


def main() -> int:
    """Run `first_operator DEVICE`."""
    gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
    try:
        choose_device(1, kind=cast(DeviceKind, sys.argv[1]))
    except ProgramError as error:
        write_finding("device", False, str(error))
        return 1
    name, passed, text = next(check_determinism(["matmul"]))
    write_finding(name, bool(passed), text)
    write_end()
    return 0


if __name__ == "__main__":
    sys.exit(main())
