"""Validation of what an isolated job reports, so that the controller and the API get only values they can process."""

from typing import Any

import msgspec

from workers.common.errors import WireError
from workers.common.wire.fingerprints import Fingerprint
from workers.common.wire.message_codes import unpack_codes
from workers.common.wire.reports import HostReport, Record

COUNTERS = frozenset(
    {"generation", "step", "steps", "applied", "entered", "lived", "steps_total", "epoch", "pid", "saved", "saved_step"}
)
"""Fields that the database stores in 32 bits."""
METRICS = frozenset({"value", "metrics", "evaluation"})
"""Fields that may be infinite or NaN."""
MAX_DEPTH = 24
MAX_SECONDS = 1e10


def unpack_untrusted(frame: bytes) -> HostReport | tuple[Record, ...]:
    """Decode a frame of a team's host. Raises WireError."""
    try:
        if frame[:1] == b"H":
            report = msgspec.msgpack.decode(frame[1:], type=HostReport)
            check_fields(report)
            unpacked: HostReport = unpack_codes(report) if report.message_parts else report
            return unpacked
        return check_records(msgspec.msgpack.decode(frame[1:], type=tuple[Record, ...]))
    except (msgspec.DecodeError, ValueError, TypeError, RecursionError) as error:
        raise WireError(ascii(str(error))) from error


def check_records(records: tuple[Record, ...]) -> tuple[Record, ...]:
    """Return the records. Raises ValueError or msgspec.DecodeError if the store could not take one."""
    for record in records:
        _require(abs(record.generation) < 2**31 and abs(record.step) < 2**31, "step")
        if record.kind not in ("metric", "reading"):
            limit = MAX_SECONDS if record.kind == "line" else 2**31
            _require(abs(record.value) < limit, "value")
        if record.name_parts is not None or record.kind == "anomaly":
            _check_message(record.name_parts)
        if record.kind == "fingerprint":
            _require(0 <= Fingerprint.from_text(record.name).gradients < 2**63, "fingerprint")
    return records


def check_fields(value: Any, name: str = "", depth: int = 0) -> None:
    """Raise ValueError if a message has a number out of range, or a malformed message code."""
    _require(depth < MAX_DEPTH, name)
    if isinstance(value, int):
        _require(abs(value) < (2**31 if name in COUNTERS else 2**63), name)
    elif isinstance(value, float):
        limit = MAX_SECONDS if name.endswith("_seconds") else 1e30
        _require(name in METRICS or abs(value) < limit, name)
    elif isinstance(value, msgspec.Struct):
        for field in value.__struct_fields__:
            check_fields(getattr(value, field), field, depth + 1)
    elif name.endswith("_parts") and value is not None:
        messages = value.values() if name == "message_parts" else [value]
        for parts in messages:
            _check_message(parts)
    elif isinstance(value, tuple | list | dict):
        items = value.values() if isinstance(value, dict) else value
        for item in items:
            check_fields(item, name, depth + 1)


def _check_message(parts: Any, depth: int = 0) -> None:
    _require(isinstance(parts, dict) and parts.keys() == {"kind", "values"} and depth < MAX_DEPTH, "message")
    _require(isinstance(parts["kind"], str) and isinstance(parts["values"], dict), "message")
    for name, argument in parts["values"].items():
        _require(isinstance(name, str), "message")
        items = argument if isinstance(argument, list) else [argument]
        for item in items:
            if not isinstance(item, str | int):
                _check_message(item, depth + 1)


def _require(is_valid: bool, name: str) -> None:
    if not is_valid:
        raise ValueError(f"invalid {name}")
