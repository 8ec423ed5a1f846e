"""Endpoint that submits a tokenization job, which is a script job with a built-in script and an empty bundle."""

from dataclasses import fields
from pathlib import Path, PurePosixPath
from typing import Annotated

from fastapi import APIRouter
from pydantic import AfterValidator, Field

from api.finetune.pretrain_request import add_s3_secrets, build_s3_variables
from api.finetune.request import MAX_OVERRIDE_CHARACTERS, ModelName, derive_name
from api.rest.audit_log import skip_audit_log
from api.rest.backend import Back
from api.rest.routes.submit import NO_NEW_JOB, IdempotencyKey, Submitting, store_bundle, submit_draft
from api.rest.schemas import Submitted
from service.errors import InvalidFields
from workers.common.errors import ProgramError
from workers.common.jobfolder import bundle
from workers.common.jobfolder.aliases import AliasError
from workers.common.jobfolder.command import TOKENIZE_SCRIPT
from workers.common.jobfolder.dataset_layout import is_dataset_id, parse_split
from workers.common.jobfolder.jobfile import changed
from workers.common.messages.reason import Json, Reason
from workers.common.spec.coercion import BoundedCount, Bytes, Name, Text, Timeout
from workers.common.spec.errors import field_error
from workers.common.spec.model import Priority, Section
from workers.common.spec.validation import SpecDraft
from workers.tokens.locations import S3_URL, WILDCARD
from workers.tokens.tokenizing.settings import Settings, TextSplit

MIN_PART_BYTES = 1 << 10
RETRY_BUDGETS = {"NODE_LOST": None}
"""A restart repeats little work, and a large job runs on many nodes for days."""

router = APIRouter()


def _check_location(value: str) -> str:
    is_path = value.startswith("/") and "\0" not in value
    if not (is_path or S3_URL.fullmatch(value)):
        raise ValueError(Reason.of("tokenize_location"))
    return value


def _check_input(value: str) -> str:
    return value if is_dataset_id(value) else _check_location(value)


def _check_split(value: str) -> str:
    try:
        parse_split(value)
    except ProgramError as error:
        raise ValueError(Reason.from_error(error)) from error
    return value


def _check_output(value: str) -> str:
    if WILDCARD.search(value):
        raise ValueError(Reason.of("tokenize_output_pattern"))
    return value


def _check_part_size(value: int) -> int:
    if value < MIN_PART_BYTES:
        raise ValueError(Reason.of("tokenize_part_size"))
    return value


def _check_overrides(value: list[str]) -> list[str]:
    size = sum(map(len, value))
    if size > MAX_OVERRIDE_CHARACTERS:
        raise ValueError(Reason.of("overrides_too_long", size=size, most=MAX_OVERRIDE_CHARACTERS))
    return value


DataLocation = Annotated[str, AfterValidator(_check_location)]


class TokenizeRequest(Section):
    """A tokenization job. The options and their defaults are those of `muster tokenize`."""

    inputs: Annotated[list[Annotated[str, AfterValidator(_check_input)]], Field(min_length=1)]
    """Files, folders or globs, as absolute paths that every node sees or as `s3://` URLs, or hub ids of datasets."""
    tokenizer: ModelName
    """A Hugging Face model id, or the absolute path of a folder with a tokenizer.json."""
    output: Annotated[DataLocation, AfterValidator(_check_output)]
    """A new or empty folder that all nodes share, or an `s3://` URL. An unfinished output is resumed."""
    revision: Text | None = None
    """The branch, tag or commit of the tokenizer. Default: main."""
    dataset_config: Text | None = None
    """The configuration (subset) of a hub dataset or a folder. Default: as its README.md says."""
    split: Annotated[str, AfterValidator(_check_split)] | None = None
    """The split, such as `train[:1000]`. Default: `train`, or all files of a folder without `dataset_config`."""
    column: Annotated[str, Field(min_length=1)] | None = None
    """The field that holds a record's text. It may be nested, as in `meta.text`. Default: `text`."""
    split_text: TextSplit | None = None
    """What a document is in a plain text file. Blank lines separate paragraphs. Default: `file`."""
    end_token: Text | None = None
    """The token or id after each document. Default: the tokenizer's end-of-text token."""
    parse_special_tokens: bool = False
    """Turn a special token's string within a text into that token."""
    skip_bad_records: bool = False
    """Skip invalid or oversized records, and list them in the output's skipped.jsonl."""
    part_size: Annotated[Bytes, AfterValidator(_check_part_size)] | None = None
    """The input per part, in bytes or as `64MiB`. Default: 1 MiB to 512 MiB, by the total."""
    ranks: BoundedCount = 1
    """The requested number of ranks, with one core each."""
    max_ranks: BoundedCount | None = None
    """The number of ranks up to which the job uses free capacity, with at most one per part. Default: `ranks`."""
    s3_endpoint: str | None = None
    """The URL of an S3-compatible store. Default: AWS."""
    s3_region: str | None = None
    secrets: str | list[str] | None = None
    """Team secrets, such as HF_TOKEN. An `s3://` URL adds AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY."""
    name: Name | None = None
    team: Name | None = None
    priority: Priority | None = None
    max_runtime: Timeout | None = None
    overrides: Annotated[list[str], AfterValidator(_check_overrides)] = Field(default_factory=list)
    """KEY=VALUE changes to the resulting job spec, as with `--set`."""


@router.post("/v1/tokenize", status_code=201, responses=NO_NEW_JOB)
def tokenize(
    request: TokenizeRequest, back: Back, by: Submitting, dry_run: bool = False, idempotency_key: IdempotencyKey = None
) -> Submitted:
    """Create a job that converts text files to a token dataset. With `dry_run`, only validate the request.

    The job's ranks read the files, so a missing or invalid one fails the job, not this request.
    """
    if dry_run:
        skip_audit_log(by.request)
    try:
        spec = add_s3_secrets(changed(_build_spec(request), request.overrides), [*request.inputs, request.output])
    except AliasError:
        raise
    except ValueError as error:
        raise InvalidFields(field_error("overrides", None, Reason.from_error(error))) from error
    digest, archive = bundle.archive(Path(), [])
    store_bundle(back, digest, archive)
    return submit_draft(SpecDraft.of(spec | {"bundle": digest}), back, by, dry_run, idempotency_key)


def _build_spec(request: TokenizeRequest) -> Json:
    settings = Settings(**request.model_dump(include={field.name for field in fields(Settings)}, exclude_none=True))
    return {
        "name": derive_name("tokenize", PurePosixPath(request.output).name),
        "script": [*TOKENIZE_SCRIPT, *settings.format_arguments()],
        "resume": "script",
        "ranks": {"initial": request.ranks, "min": 1, "max": request.max_ranks or request.ranks},
        "budgets": RETRY_BUDGETS,
        "environment": build_s3_variables(request.s3_endpoint, request.s3_region),
        **request.model_dump(include={"name", "team", "priority", "max_runtime", "secrets"}, exclude_none=True),
    }
