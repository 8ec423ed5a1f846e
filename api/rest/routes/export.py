"""Job export: an archive of the spec, events, metrics, logs and weights, a Hugging Face folder, or the weights alone.

Each export is sent from a temporary file while it is written, so that retention may delete the checkpoint during a
slow download. Whatever can be checked without reading the weights is checked before the response starts.
"""

import json
import time
import zipfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Annotated, Any
from urllib.parse import quote

from fastapi import APIRouter, Query, Response
from fastapi.encoders import jsonable_encoder
from fastapi.responses import StreamingResponse

from api import responses
from api.connection import WARNING_HEADER
from api.csv_text import format_csv
from api.responses import TERMINAL_PHASES
from api.rest.backend import Back
from api.rest.export_checkpoint import marking_damage, require_checkpoint, select_checkpoint
from api.rest.problems import Problem, describe_response
from api.rest.request_limits import BINARY
from api.rest.response_types import rows_of
from api.rest.routes.job_parts import Number, Search
from api.rest.schemas import Rows
from api.rest.spooling import Spool, start_download
from service.backend import Backend
from service.store.telemetry.logs import Wanted
from service.store.telemetry.metrics import Series
from workers.common.errors import CorruptFile, ExportError, StorageError
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.replays import list_reports, summarize_verification
from workers.common.storage.checkpoints.lineage import Checkpoint
from workers.common.storage.checkpoints.verifying import find
from workers.common.storage.interface import Chunk
from workers.data.files.outputs import OutputFile, find_lost_output, list_output_files
from workers.weights.dtypes import ExportDtype
from workers.weights.huggingface.folder import check_rounding, check_serving, encode_folder, measure_folder
from workers.weights.huggingface.metadata import ModelFormat, load_metadata
from workers.weights.reading import Weights, hashing_weights, measure_weights, read_weights

router = APIRouter()
PAGE = 50_000
LOG_PAGE = 2000
MAX_ROW_OVERHEAD_BYTES = 80
"""What a line of metrics.csv or logs.txt has besides its name or text."""
DESCRIBED = describe_response("application/zip", "A zip archive")
WEIGHTS = describe_response(BINARY, "safetensors, or a MindSpore checkpoint")
Files = dict[str, Iterable[Chunk]]
Dtype = Annotated[ExportDtype | None, Query(description="round the weights to this type (default: as trained)")]
Choice = Annotated[
    str | None,
    Query(pattern="^(best|latest|[0-9]{1,15})$", description="a step, best or latest (default: best, if there is one)"),
]


@router.get("/v1/jobs/{job}/export", response_class=Response, responses=DESCRIBED)
def export(
    job: str,
    back: Back,
    ckpt: Annotated[bool, Query(description="include weights.ckpt in MindSpore's format")] = False,
    raw: Annotated[bool, Query(description="weights as stored in the checkpoint, with slices not merged")] = False,
    format: Annotated[
        ModelFormat | None, Query(description="instead, a Hugging Face model with LoRA merged, or a peft adapter")
    ] = None,
    checkpoint: Choice = None,
    weights: Annotated[bool, Query(description="false omits the weights")] = True,
    files: Annotated[bool, Query(description="false omits a script's output files")] = True,
    dtype: Dtype = None,
) -> Response:
    """Download a zip with the job's spec, generations, events, epochs, metrics, logs, weights and output files.

    The header `Muster-Weights` is `none` if the archive has no weights. `Muster-Warning` reports that `dtype` removes
    much of what a fine-tuning job has learned, or that vLLM would not serve the folder as it was trained.
    """
    status = jsonable_encoder(back.queries.job(job))
    if format and (ckpt or raw):
        raise Problem(409, Reason.of("export_format_conflict", value=format))
    has_weight_options = format or ckpt or raw or checkpoint
    if has_weight_options and not weights:
        raise Problem(409, Reason.of("export_weights_conflict"))
    can_round = weights and not raw
    if dtype and not can_round:
        raise Problem(409, Reason.of("export_dtype_conflict", value=dtype))
    with ExitStack() as lock:
        lock.enter_context(export_lock(back, job))
        if format is None:
            entry = select_checkpoint(back, status, checkpoint) if weights else None
            lock.enter_context(marking_damage(back, job, entry))
            warnings = check_rounding(back.storage, entry, None) if entry and dtype else []
            tensors = _encode_weights(read_weights(back.storage, entry, raw=raw), dtype, has_ckpt=ckpt) if entry else {}
            outputs = _find_output_files(back, status) if files else ()
            write = partial(_write_archive, back, status, tensors, measure_weights(entry) if entry else 0, outputs)
        else:
            entry = require_checkpoint(back, status, checkpoint)
            lock.enter_context(marking_damage(back, job, entry))
            warnings = check_rounding(back.storage, entry, format) if dtype else []
            warnings += check_serving(load_metadata(back.storage, job), entry, format)
            get_hash = lock.enter_context(_finding_hash(back, status, entry))
            folder = encode_folder(back.storage, entry, status["spec"], format, dtype, warnings, get_hash=get_hash)
            write = partial(_write_folder, folder, measure_folder(back.storage, entry))
        name = "-".join(filter(None, (status["name"], job, format, dtype))) + ".zip"
        parameter = f'filename="{name}"' if quote(name) == name else f"filename*=utf-8''{quote(name)}"
        headers = {"Content-Disposition": f"attachment; {parameter}", "Muster-Weights": "included" if entry else "none"}
        return start_download(write, lock.pop_all(), "application/zip", headers | _describe_warnings(warnings))


@router.get("/v1/jobs/{job}/logs/download", response_class=Response, responses=describe_response("text/plain", "A log"))
def download_logs(job: str, back: Back, rank: Number = None, search: Search = "") -> Response:
    """Download all matching log lines as text, each after its time, generation and rank."""
    back.queries.etag(job)  # raises for an unknown job
    name = job if rank is None else f"{job}-rank{rank}"
    headers = {"Content-Disposition": f'attachment; filename="{name}.log"', "X-Content-Type-Options": "nosniff"}
    return StreamingResponse(_encode_logs(back, job, rank, search), media_type="text/plain", headers=headers)


@router.get("/v1/jobs/{job}/export/formats")
def export_formats(job: str, back: Back) -> Annotated[Rows, rows_of(responses.ExportFormat)]:
    """List the values of `format` that the job's export supports.

    An item has `warning` and `warning_parts` if vLLM would not serve that format as it was trained.
    """
    back.queries.job(job)  # raises for an unknown job
    metadata = load_metadata(back.storage, job)
    if metadata is None:
        return Rows(items=[])
    entry = find(back.storage, job, None, must_read=lambda piece: False)
    warnings = {name: check_serving(metadata, entry, name) if entry else [] for name in metadata.list_formats()}
    return Rows(items=[_describe_format(*item) for item in warnings.items()])


def _describe_format(name: ModelFormat, warnings: list[Reason]) -> dict[str, Any]:
    warning = Reason.all(warnings)
    return {"format": name, "warning": str(warning), "warning_parts": warning.parts} if warnings else {"format": name}


@router.get("/v1/jobs/{job}/weights", response_class=Response, responses=WEIGHTS)
def weights(
    job: str,
    back: Back,
    ckpt: Annotated[bool, Query(description="as MindSpore's .ckpt")] = False,
    network: Annotated[int | None, Query(ge=0, description="which of a script's networks, counted from 0")] = None,
    checkpoint: Choice = None,
    dtype: Dtype = None,
) -> Response:
    """Download the weights of the job's best or latest checkpoint, as safetensors by default."""
    status = back.queries.job(job)
    with ExitStack() as lock:
        lock.enter_context(export_lock(back, job))
        entry = require_checkpoint(back, status, checkpoint)
        lock.enter_context(marking_damage(back, job, entry))
        exported = read_weights(back.storage, entry)
        count = len(exported.index.networks)
        if network is not None and network >= count:
            raise Problem(404, Reason.of("export_no_network", value=network, job=job, most=count - 1))
        chosen = exported.index.main if network is None else network
        origins = exported.index.networks[chosen]
        write = partial(_write_chunks, exported.encode(origins, ckpt=ckpt, dtype=dtype))
        name = quote(f"{status['name']}-{job}.{'ckpt' if ckpt else 'safetensors'}")
        headers = {"Content-Disposition": f"attachment; filename*=utf-8''{name}"}
        headers |= _describe_warnings(check_rounding(back.storage, entry, None) if dtype else [])
        return start_download(write, lock.pop_all(), BINARY, headers)


def _describe_warnings(warnings: list[Reason]) -> dict[str, str]:
    return {WARNING_HEADER: "; ".join(warnings)} if warnings else {}


@contextmanager
def export_lock(back: Backend, job: str) -> Iterator[None]:
    """Build one export at a time, and report why weights cannot be exported."""
    if not back.exporting.acquire(blocking=False):
        raise Problem(503, Reason.of("export_busy"))
    try:
        yield
    except ExportError as error:
        raise Problem(409, Reason.from_error(error)) from error
    except CorruptFile as error:  # errors in reading weights are wrapped, so this is an output file
        raise Problem(409, Reason.of("export_file_damaged", why=error)) from error
    except StorageError as error:
        if isinstance(error.__cause__, CorruptFile):
            raise Problem(409, Reason.of("export_weights_damaged", job=job, why=error.__cause__)) from error
        # For example, retention has deleted the checkpoint.
        raise Problem(503, Reason.of("export_interrupted", why=error)) from error
    finally:
        back.exporting.release()
        back.queries.etag(job)  # raises if a deletion, which removes the rows before any file, has begun


def _finding_hash(back: Backend, status: Any, entry: Checkpoint) -> AbstractContextManager[Callable[[], str]]:
    """The hash takes as long as writing the folder. Unless the job's result has it, both run at the same time."""
    result = status["result"] or {}
    if result.get("checkpoint") == entry.number and result.get("weights_sha256"):
        return nullcontext(lambda: str(result["weights_sha256"]))
    return hashing_weights(back.storage, entry)


def _write_chunks(chunks: Iterable[Chunk], target: Spool) -> None:
    for chunk in chunks:
        target.write(chunk)


def _write_archive(
    back: Backend, status: Any, tensors: Files, weight_bytes: int, outputs: Iterable[OutputFile], target: Spool
) -> None:
    job = status["id"]
    with zipfile.ZipFile(target, "w") as archive:
        for part in ("job", "generations", "events", "epochs", "checkpoints"):
            content = status if part == "job" else jsonable_encoder(_load_rows(back, job, part))
            data = json.dumps(content, indent=2).encode()
            add_stream(archive, f"{part}.json", [data], len(data))
        verification = summarize_verification(list_reports(back.storage, job), status["step"])
        if verification["outcome"] != "unverified":
            add_stream(archive, "verification.json", [json.dumps(verification, indent=2).encode()], 0)
        series = back.queries.metrics(job, Series(buckets=1))
        size = sum(row["count"] * (2 * len(row["name"].encode()) + MAX_ROW_OVERHEAD_BYTES) for row in series)
        add_stream(archive, "metrics.csv", _encode_metrics(back, job, {row["name"] for row in series}), size)
        add_stream(archive, "logs.txt", _encode_logs(back, job), back.cleanup.measure_log(job, MAX_ROW_OVERHEAD_BYTES))
        for name, chunks in tensors.items():  # floating-point weights barely compress
            add_stream(archive, name, chunks, weight_bytes, zlib.Z_NO_COMPRESSION)
        for name, file, chunks in outputs:
            add_stream(archive, f"files/{name}", chunks, file.size, mode=file.mode, modified=file.mtime_ns / 1e9)


def _write_folder(files: Files, weight_bytes: int, target: Spool) -> None:
    with zipfile.ZipFile(target, "w") as archive:
        for name, chunks in files.items():
            expected_bytes = weight_bytes if name.endswith(".safetensors") else 0
            add_stream(archive, name, chunks, expected_bytes, zlib.Z_NO_COMPRESSION)


def add_stream(
    archive: zipfile.ZipFile,
    name: str,
    chunks: Iterable[Chunk],
    expected_bytes: int,
    level: int = zlib.Z_DEFAULT_COMPRESSION,
    *,
    mode: int = 0o644,
    modified: float | None = None,
) -> None:
    """Add a file whose size follows its data, in a form that streaming readers such as Java's accept.

    They find the end only of deflated data, and expect ZIP64 sizes only for a large file. zipfile selects ZIP64 if
    `expected_bytes` is within 5% of 2 GiB or above.
    """
    # ZIP stores only the years 1980 to 2107.
    date = min(max(time.localtime(modified)[:6], (1980, 1, 1, 0, 0, 0)), (2107, 12, 31, 0, 0, 0))
    entry = zipfile.ZipInfo(name, date)
    entry.compress_type = zipfile.ZIP_DEFLATED
    entry.external_attr = mode << 16
    entry.file_size = expected_bytes
    entry._compresslevel = level  # type: ignore[attr-defined]  # noqa: SLF001 - public from Python 3.13
    # Python before 3.11.4, as on Debian 12, writes ZIP64 sizes without the matching version.
    if expected_bytes * 1.05 > zipfile.ZIP64_LIMIT:
        entry.extract_version = zipfile.ZIP64_VERSION
    with archive.open(entry, "w") as file:
        file.writelines(chunks)


def _find_output_files(back: Backend, status: dict[str, Any]) -> Iterable[OutputFile]:
    job = status["id"]
    spec = status["spec"]
    if not spec.get("script"):
        return ()
    # A running script replaces its files, and one that never started has none.
    has_run = status["phase"] == "SUCCEEDED" or bool(back.queries.checkpoints(job))
    if status["phase"] in TERMINAL_PHASES:
        lost = find_lost_output(back.storage, job, has_run=has_run)
        if lost:
            raise Problem(409, Reason.of("export_file_lost", job=job, file=lost))
    return list_output_files(back.storage, job, spec["bundle"])


def _load_rows(back: Backend, job: str, part: str) -> list[dict[str, Any]]:
    if part != "events":
        items: list[dict[str, Any]] = getattr(back.queries, part)(job)
        return items
    rows: list[dict[str, Any]] = []
    after = 0
    while page := back.queries.events(job, after, PAGE):
        rows += page
        after = page[-1]["id"]
    return rows


def _encode_metrics(back: Backend, job: str, names: Iterable[str]) -> Iterator[bytes]:
    """Yield every point as lines of CSV, metric after metric."""
    yield format_csv([("name", "step", "value", "generation")]).encode()
    for name in sorted(names):
        after = -1
        while rows := back.queries.metrics(job, Series(name, after, limit=PAGE)):
            yield format_csv((name, row["step"], row["value"], row["generation"]) for row in rows).encode()
            after = rows[-1]["step"]


def _encode_logs(back: Backend, job: str, rank: int | None = None, search: str = "") -> Iterator[bytes]:
    """Yield the log in pages, each line after its time, generation and rank. Later lines are omitted."""
    newest = back.queries.lines(job, Wanted(is_newest=True, limit=1), None, None)
    wanted = Wanted(before=newest[0]["id"] + 1 if newest else 0, search=search, limit=LOG_PAGE)
    while rows := back.queries.lines(job, wanted, rank, None):
        yield "".join(map(_format_line, rows)).encode()
        wanted = replace(wanted, after=rows[-1]["id"])


def _format_line(row: dict[str, Any]) -> str:
    rank = "?" if row["rank"] is None else row["rank"]
    return f"{row['at'].isoformat(timespec='milliseconds')} {row['generation']}/{rank}  {row['text']}\n"


def _encode_weights(exported: Weights, dtype: ExportDtype | None, *, has_ckpt: bool) -> Files:
    suffixes = ("safetensors", "ckpt") if has_ckpt else ("safetensors",)
    cells = exported.list_files().items()
    return {
        f"{name}.{suffix}": exported.encode(origins, ckpt=suffix == "ckpt", dtype=dtype)
        for name, origins in cells
        for suffix in suffixes
    }
