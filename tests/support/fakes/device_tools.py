"""Stand-ins for `npu-smi` and `nvidia-smi`, with the table formats of real servers."""

import os

RULE = "+" + "=" * 27 + "+" + "=" * 15 + "+" + "=" * 52 + "+"
HBM_HEADER = """\
| npu-smi 24.1.0                   Version: 24.1.0                                               |
| NPU   Name                | Health        | Power(W)    Temp(C)           Hugepages-Usage(page)|
| Chip                      | Bus-Id        | AICore(%)   Memory-Usage(MB)  HBM-Usage(MB)        |
"""
ASCEND_910A = f"""{HBM_HEADER}{RULE}
| 2     910ProB             | OK            | 99.3        81                0    / 0             |
| 0                         | 0000:01:00.0  | 7           2370 / 15034      0    / 32768         |
{RULE}
"""
ASCEND_910B = f"""{HBM_HEADER}{RULE}
| 0     910B3               | OK            | 100.0       50                0    / 0             |
| 0                         | 0000:C1:00.0  | 0           0    / 0          3546 / 65536         |
{RULE}
| 1     910B3               | {{health:<13}} | 345.0       58                0    / 0             |
| 0                         | 0000:C2:00.0  | 87          0    / 0          59048/ 65536         |
{RULE}
| NPU     Chip              | Process id    | Process name             | Process memory(MB)      |
{RULE}
| No running processes found in NPU 0                                                            |
{RULE}
| 1       0                 | 1538118       | python                   | 55600                   |
{RULE}
"""
"""Format it with the health of NPU 1."""
ASCEND_A3 = f"""{HBM_HEADER}{RULE}
| 0     Ascend910           | OK            | 178.5       36                0    / 0             |
| 0     0                   | 0000:9D:00.0  | 0           0    / 0          3416 / 65536         |
+------------------------------------------------------------------------------------------------+
| 0     Ascend910           | OK            | -           37                0    / 0             |
| 1     1                   | 0000:9F:00.0  | 0           0    / 0          3195 / 65536         |
{RULE}
"""
ASCEND_310P = """\
| npu-smi 24.1.0.1                                 Version: 24.1.0.1                                     |
+-------------------------------+-----------------+------------------------------------------------------+
| NPU     Name                  | Health          | Power(W)     Temp(C)           Hugepages-Usage(page) |
| Chip    Device                | Bus-Id          | AICore(%)    Memory-Usage(MB)                        |
+===============================+=================+======================================================+
| 0       310P3                 | OK              | NA           49                8728  / 8728          |
| 0       0                     | 0000:01:00.0    | 12           19435/ 21527                            |
+===============================+=================+======================================================+
| 32      310P3                 | OK              | NA           58                0     / 0             |
| 0       1                     | 0000:02:00.0    | 0            1846 / 21527                            |
+===============================+=================+======================================================+
"""


def install_tool(folder, name, output="", *, before=""):
    """Create or replace an executable that runs the shell command `before`, prints `output` and exits."""
    staging = folder / f"{name}.new"
    staging.write_text(f"#!/bin/sh\n{before}\ncat <<'END'\n{output}\nEND\n")
    staging.chmod(0o755)
    staging.rename(folder / name)


def path_with(folder):
    return f"{folder}:{os.environ['PATH']}"
