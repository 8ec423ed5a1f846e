"""Classification of an NPU's health by its fault codes, which `npu-smi info -t health` prints.

A status is only the highest severity of a chip's faults: a hot chip has an Alarm, and one that may compute wrong
results a Warning. The lists classify events of the 910B's and the 950's drivers by MindCluster's default handling. Any
other code is a failure if the status is Alarm or Critical.

The sources are the driver's dms_events_conf.lst, and faultCode.json and faultCustomization.json of
github.com/Ascend/mind-cluster at commit 22bb3d98. Each query is a process, so chips whose status is OK are not queried.
This misses 80F78009 and 81B38009, which a driver reports without a severity although MindCluster resets the chip.

A fault after which MindCluster only repeats the work evicts no rank, and a minor one does not stop placement. A rank
that the fault has hit fails by itself.
"""

import re
from dataclasses import dataclass

from workers.common.wire.devices import DeviceHealth

FAILED_CODES = "80818C00 80F78009 81AF8004 81B38009"
"""Minor faults that need a reset or isolation nevertheless. The first means suspected wrong results."""
UNSCHEDULABLE_CODES = """
    80BB8000 80BB8003 80BB8008 80BB8009 80BB800A 80BD8000 80BD8003 80BD8009 80E01801 8107800D 81078603 81AB8003
    81AB8008 8C044E00 8C064E00 8C084E00 8C0A4E00 8C0C4E00 8C0E4E00 8C104E00 8C124E00 8C17A005 8C19A005 8C1DA005
    8C204E00 8C464E00
"""
"""A link that is down (81078603), faults whose reset can wait, and major ones after which the work is only repeated."""
TOLERATED_CODES = """
    4C1F8608 80818C06 80A18005 80A18006 80A38003 80A38006 80A58003 80A58006 80A84E00 80B18009 80B78005 80B78006
    80B78009 80B98006 80C98002 80C98003 80C98005 80C98006 80C98007 80C98008 80C98009 80C9800A 80CB8002 80CB8008
    80CB8009 80CB800A 80CD8003 80CD8006 80D38009 80D58000 80D58009 80D98008 80DD8000 80DD8003 80DD8007 80DD8008
    80E00209 80E01805 80E01809 80E18006 80E1800F 80E18400 80E18401 80E18405 80E20207 80E21007 80E38003 80F38003
    80F38006 80F38009 80F78006 80F7860C 80FB8000 81078008 81078605 81078607 81318006 81318008 81338004 81338006
    81358009 813B8004 813B8006 813D8009 81478004 81478006 814D8006 814D8008 815F8004 815F8006 81618009 816F8004
    81718009 81938004 81938006 81958004 81958006 81978004 81978006 819B8003 819B8006 819B800D 819B8605 81A3880C
    81A44E00 81AD8605 81AF8009 81B18603 81B18605 81B58004 81B78009 8C1F8608 8C1F8609 8C1F860A 8C1F860B 8C2FA001
    8C2FA009
"""
"""Faults that need no action, only slow the chip (80E20207, high temperature), or are minor and fail one request."""
STATUSES = "ok", "warning", "alarm", "critical"
"""The tool prints UNKNOWN instead if its query of the driver fails."""
ALARMED_NPU = "310B"
"""Developer boards with this chip, such as the Orange Pi AIpro, report Alarm permanently although they work."""


@dataclass(frozen=True, slots=True)
class Faults:
    """A chip's status, and its fault codes in hexadecimal, if they are known."""

    status: str
    codes: tuple[str, ...] = ()


def parse_faults(text: str) -> Faults | None:
    """Parse the answer to a health query for one chip. Return None if the query has failed."""
    status = re.search(r"Health Status\s*:\s*(\w+)", text)
    codes = re.search(r"Error Code\s*:(.*)", text)
    if status is None or codes is None or status[1].lower() not in STATUSES:
        return None
    return Faults(status[1], tuple(re.findall(r"\b(?:0X)?([0-9A-F]{4,8})\b", codes[1].upper())))


def classify_faults(faults: Faults, model: str) -> tuple[DeviceHealth, bool]:
    """Return a chip's health, and its `is_schedulable`, which adds nothing to a failure."""
    status = faults.status.lower()
    if status not in STATUSES:
        return "unknown", status != "unknown"
    if status == "alarm" and ALARMED_NPU in model:
        status = "warning"
    codes = set(faults.codes)
    is_major = status in ("alarm", "critical")
    if is_major and not codes:  # an Alarm may be only a high temperature
        return ("failed", True) if status == "critical" else ("warning", False)
    unlisted = codes.difference(TOLERATED_CODES.split(), UNSCHEDULABLE_CODES.split())
    needs_reset = codes.intersection(FAILED_CODES.split()) or (is_major and unlisted)
    if needs_reset:
        return "failed", True
    return "ok" if status == "ok" else "warning", codes.isdisjoint(UNSCHEDULABLE_CODES.split())
