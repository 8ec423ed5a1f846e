"""The `tokenize` command."""

import shlex
from pathlib import Path
from typing import Annotated, Literal

import typer

from api.cli.jobs import report_submission
from api.cli.render import sanitize
from api.cli.scheduling import MaxRuntime, Priority, Team
from api.cli.shell import AsJson, Changes, command, connect, err
from api.sdk.tokenizing import locate_data

DOCUMENTS = "Documents"
RESOURCES = "Resources"
S3 = "S3"


def _declare(text: str, panel: str, *flags: str, metavar: str | None = None) -> object:
    return typer.Option(*flags, help=text, rich_help_panel=panel, metavar=metavar, show_default=False)


@command
def tokenize(
    inputs: Annotated[
        list[str],
        typer.Argument(
            metavar="INPUT...",
            help="JSON Lines, Parquet, CSV or text files, folders or quoted globs, on every node or in S3, "
            "or Hugging Face dataset ids as OWNER/NAME; "
            "gzip, Zstandard, xz and bzip2 are decompressed",
        ),
    ],
    *,
    tokenizer: Annotated[str, typer.Option(help="Hugging Face model id, or a folder with a tokenizer.json")],
    output: Annotated[
        str, typer.Option("--output", "-o", help="new or empty folder that all nodes share, or an s3:// URL")
    ],
    revision: Annotated[str | None, typer.Option(help="branch, tag or commit of the tokenizer (default: main)")] = None,
    dataset_config: Annotated[
        str | None,
        _declare("configuration (subset) of a hub dataset or a folder (default: as README.md says)", DOCUMENTS),
    ] = None,
    split: Annotated[
        str | None,
        _declare(
            "split, such as train[:1000] (default: train, or all files of a folder without --dataset-config)", DOCUMENTS
        ),
    ] = None,
    column: Annotated[
        str | None,
        _declare("field that holds a record's text; it may be nested, as in meta.text (default: text)", DOCUMENTS),
    ] = None,
    split_text: Annotated[
        Literal["file", "paragraph", "line"] | None,
        _declare("what a document is in a plain text file; blank lines separate paragraphs (default: file)", DOCUMENTS),
    ] = None,
    end_token: Annotated[
        str | None,
        _declare("token or id after each document (default: the end-of-text token, such as <|endoftext|>)", DOCUMENTS),
    ] = None,
    parse_special_tokens: Annotated[
        bool,
        _declare("turn a special token's string within a text into that token", DOCUMENTS, "--parse-special-tokens"),
    ] = False,
    skip_bad_records: Annotated[
        bool,
        _declare("skip invalid or oversized records, and list them in skipped.jsonl", DOCUMENTS, "--skip-bad-records"),
    ] = False,
    ranks: Annotated[int | None, _declare("number of ranks, with one core each (default: 1)", RESOURCES)] = None,
    max_ranks: Annotated[
        int | None,
        _declare(
            "number of ranks up to which the job uses free capacity, with at most one per part (default: --ranks)",
            RESOURCES,
        ),
    ] = None,
    part_size: Annotated[
        str | None,
        _declare("input per part, such as 64MiB (default: 1MiB to 512MiB, by the total)", RESOURCES, metavar="SIZE"),
    ] = None,
    s3_endpoint: Annotated[str | None, _declare("URL of an S3-compatible store (default: AWS)", S3)] = None,
    s3_region: Annotated[str | None, _declare("region of the buckets", S3)] = None,
    secrets: Annotated[
        list[str] | None,
        _declare("team secrets, such as HF_TOKEN; an s3:// URL adds AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY", S3),
    ] = None,
    name: Annotated[str | None, typer.Option(help="job name (default: tokenize- and the output's name)")] = None,
    team: Team = None,
    priority: Priority = None,
    max_runtime: MaxRuntime = None,
    detach: Annotated[bool, typer.Option("--detach", "-d", help="print the job's id and do not follow it")] = False,
    overrides: Changes = None,
    as_json: AsJson = False,
) -> None:
    """Convert text to a token dataset in Megatron's format, and follow the job. The same command resumes it."""
    client = connect()
    submission = client.tokenize(
        inputs,
        tokenizer,
        output,
        revision=revision,
        dataset_config=dataset_config,
        split=split,
        column=column,
        split_text=split_text,
        end_token=end_token,
        parse_special_tokens=parse_special_tokens,
        skip_bad_records=skip_bad_records,
        ranks=ranks,
        max_ranks=max_ranks,
        part_size=part_size,
        s3_endpoint=s3_endpoint,
        s3_region=s3_region,
        secrets=secrets and ",".join(secrets),
        name=name,
        team=team,
        priority=priority,
        max_runtime=max_runtime,
        overrides=overrides,
    )
    report_submission(client, submission, as_json, not detach)
    if not detach and (result := client.job(submission["id"])["result"]):
        tokens = int(result["evaluation"]["tokens"] or 0)
        words = ["muster", "pretrain", *_name_model(tokenizer, locate_data(output)), "--tokens", str(tokens)]
        for flag, value in (("--s3-endpoint", s3_endpoint), ("--s3-region", s3_region)):
            words += [flag, value] if value else []
        err.print(sanitize(f"pretrain on it with: {shlex.join(words)}"), soft_wrap=True)


def _name_model(tokenizer: str, dataset: str) -> list[str]:
    """Return the arguments for a new model of the tokenizer's kind, or a placeholder if it belongs to none."""
    if Path(tokenizer).is_dir() and not Path(tokenizer, "config.json").exists():
        return ["CONFIG.json", dataset]
    return [tokenizer, dataset, "--from-scratch"]
