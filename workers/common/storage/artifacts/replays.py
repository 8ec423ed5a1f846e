"""Storage of replays: the request in the replay job's folder, and the report in the folder of the replayed job."""

import json
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any

import msgspec

from workers.common.errors import ProgramError
from workers.common.messages.reason import Json, Reason
from workers.common.storage.artifacts.fingerprints import STEPS_PER_FILE
from workers.common.storage.checkpoints.lineage import folder
from workers.common.storage.interface import Storage
from workers.common.wire.fingerprints import FingerprintSchema

MSGPACK_MAP_32 = b"\xdf"


class ReplayRequest(msgspec.Struct, frozen=True):
    """The steps (start, step] that a replay recomputes, and what the job `source` recorded for them."""

    source: str
    start: int
    step: int
    inspects: bool
    """Whether to explain the last step instead of applying it."""
    numeric_class: dict[str, str]
    fingerprints: dict[int, str]
    """Without the details that are in the storage of `source`."""
    schema: FingerprintSchema | None = msgspec.field(name="roster")
    """The one in effect at `start`."""
    tensors: dict[str, Json]
    """The index of the checkpoint of `step`, if there is one."""
    nodes: dict[int, str]
    """The node of each host."""


def request_key(job: str) -> str:
    """Return the key of a replay job's request."""
    return f"{folder(job)}/replay.msgpack"


def report_key(source: str, job: str) -> str:
    """Return the key of a replay job's report. It exists from the submission on."""
    return f"{folder(source)}/replays/{job}.json"


def encode_request(request: ReplayRequest, count: int, texts: Iterable[Sequence[Any]]) -> Iterator[bytes]:
    """Encode a request with `count` other fingerprints, each a step and a text, without holding them in memory."""
    encode = msgspec.msgpack.encode
    fields = msgspec.msgpack.decode(encode(request), type=dict[str, msgspec.Raw])
    del fields["fingerprints"]  # its entries follow its header, so it must be the last field
    yield encode(fields | {"fingerprints": msgspec.Raw(MSGPACK_MAP_32 + count.to_bytes(4, "big"))})
    remaining = iter(texts)
    while chunk := b"".join(encode(step) + encode(text) for step, text in islice(remaining, STEPS_PER_FILE)):
        yield chunk


def read_request(storage: Storage, job: str) -> ReplayRequest:
    """Return a replay job's request. Raises ProgramError if it is missing."""
    if (data := storage.read(request_key(job))) is None:
        raise ProgramError(Reason.of("replay_field_reserved"))
    return msgspec.msgpack.decode(data, type=ReplayRequest)


def complete_report(storage: Storage, source: str, job: str, findings: Json) -> None:
    """Add findings to a report, unless the replayed job was deleted."""
    key = report_key(source, job)
    if (data := storage.read(key)) is not None:
        storage.replace(key, [json.dumps(json.loads(data) | findings).encode()])


def list_reports(storage: Storage, source: str) -> list[Json]:
    """Return the reports of a job's replays, oldest first."""
    reports = [json.loads(data) for data in map(storage.read, storage.list(f"{folder(source)}/replays")) if data]
    return sorted(reports, key=lambda report: (report["created"], report["start"]))


def summarize_verification(reports: Sequence[Json], step: int) -> Json:
    """Return the verdict of all verifications on the steps up to `step`."""
    reports = [report for report in reports if report["kind"] == "verify"]
    ranges: list[list[int]] = []
    for start, end in sorted((each["start"], each["step"]) for each in reports if each["outcome"] == "confirmed"):
        if ranges and start <= ranges[-1][1]:
            ranges[-1][1] = max(ranges[-1][1], end)
        else:
            ranges.append([start + 1, end])
    # If another run has confirmed the step, the run that differed had the fault.
    wrong = [
        each
        for each in reports
        if each["outcome"] == "differs"
        and each["differs_at"] <= step
        and not any(first <= each["differs_at"] <= last for first, last in ranges)
    ]
    steps = ", ".join(f"{first}-{last}" for first, last in ranges)
    if wrong:
        report = min(wrong, key=lambda each: each["differs_at"])
        outcome = "differs"
        text = Reason(report["text"], report["text_parts"])
    elif ranges and ranges[0][0] == reports[0]["origin"] + 1 and ranges[0][1] >= step:
        outcome = "verified"
        text = Reason.of("verify_complete", steps=steps)
    elif ranges:
        outcome = "partial"
        text = Reason.of("verify_partial", steps=steps)
    else:
        outcome = "unverified"
        text = Reason.of("verify_none")
    return {"outcome": outcome, "ranges": ranges, **describe(text)}


def describe(text: Reason, name: str = "text") -> Json:
    """Return a message as the two fields of a report."""
    return {name: str(text), f"{name}_parts": text.parts}
