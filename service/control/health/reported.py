"""Conversion of reported messages to typed values. No other decision module reads the arguments of a message."""

from collections.abc import Collection, Iterator
from pathlib import PurePath
from typing import NamedTuple

from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, kinds_in, parts_of, walk
from workers.common.wire.reports import Failure, RankReport

DISK_CODES = Code.DISK_FULL, Code.DISK_QUOTA, Code.DISK_READ_ONLY
"""The messages that name an unwritable folder."""


class AuditedHosts(NamedTuple):
    """The hosts that a failed audit names (see `Failure`)."""

    faulty: tuple[int, ...] = ()
    outvoted: tuple[int, ...] = ()
    other_samples: tuple[int, ...] = ()


class UnwritableFolder(NamedTuple):
    """A folder on a full or read-only disk."""

    path: PurePath
    why: Reason


def read_audited_hosts(failure: Failure) -> AuditedHosts:
    """Return the hosts that a failed audit names. Up to release 0.5.0, only the faulty ones have a field."""
    named = AuditedHosts(failure.faulty_hosts, failure.outvoted_hosts, failure.other_samples_hosts)
    if any(named):
        return named
    return AuditedHosts(
        (), _parse_hosts(failure, Code.CORRUPTION_SUSPECTED), _parse_hosts(failure, Code.CORRUPTION_SAMPLES)
    )


def _parse_hosts(failure: Failure, code: Code) -> tuple[int, ...]:
    messages = (message for message in walk(parts_of(failure.summary)) if message["kind"] == code)
    names = (name for message in messages for name in str(message["values"].get("hosts")).split(", "))
    return tuple(int(name) for name in names if name.isdecimal())


def read_unwritable_folder(report: RankReport) -> UnwritableFolder | None:
    """Return the folder for which a rank waits, or on which it has failed."""
    text = report.trouble if report.failure is None else report.failure.summary
    if not text or kinds_in(text).isdisjoint((Code.DISK_AWAITED, Code.FAILED_ON_DISK)):
        return None
    problem = next(select_messages(text, DISK_CODES), None)
    if problem is None or problem.parts is None:
        return None
    return UnwritableFolder(PurePath(problem.parts["values"]["folder"]), problem)


def select_messages(text: str, codes: Collection[Code]) -> Iterator[Reason]:
    """Yield the parts of a message that have one of these codes, and only plain arguments."""
    return (Reason.of(part["kind"], **part["values"]) for part in walk(parts_of(text)) if part["kind"] in codes)
