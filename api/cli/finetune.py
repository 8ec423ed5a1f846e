"""The `finetune` command and the text form of its preview."""

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated, Any

import typer
import yaml

from api.cli.jobs import report_submission
from api.cli.render import sanitize
from api.cli.scheduling import MaxRuntime, Priority, Team
from api.cli.shell import AsJson, Changes, command, connect, err, out
from api.cli.upload_bar import upload_bar
from api.client import locate_model
from api.installation import IS_FULL
from workers.common.jobfolder.jobfile import decode_text

Json = dict[str, Any]
MODEL, DATA, TRAINING, PARALLELISM = "Model", "Data", "Training", "Parallelism"
CLI_OPTIONS = ("dry_run", "detach", "as_json")
"""Parameters of `finetune` that are not part of the request."""


def _option(panel: str, text: str, *names: str) -> Any:
    return typer.Option(*names, help=text, rich_help_panel=panel, show_default=False)


@command
def finetune(
    model: Annotated[str, typer.Argument(help="Hugging Face model id, or a model folder that exists on every node")],
    data: Annotated[
        list[Path], typer.Argument(help="JSON Lines, JSON, CSV, Parquet or text files", exists=True, dir_okay=False)
    ],
    revision: Annotated[str | None, _option(MODEL, "branch, tag or commit (default: main)")] = None,
    lora: Annotated[int | None, _option(MODEL, "LoRA rank; 0 trains all weights (default: 0)")] = None,
    lora_alpha: Annotated[float | None, _option(MODEL, "LoRA scaling numerator; twice the rank by default")] = None,
    lora_targets: Annotated[str | None, _option(MODEL, "projections, or all-linear (default: q_proj,v_proj)")] = None,
    template: Annotated[str | None, _option(DATA, "other chat template: chatml, alpaca, plain or FILE.jinja")] = None,
    length: Annotated[
        int | None, _option(DATA, "maximum sequence length, in tokens (default: 1024)", "--length", "--max-length")
    ] = None,
    pack: Annotated[
        bool | None, _option(DATA, "several records per sequence; by default only if 100 steps per epoch remain")
    ] = None,
    validation: Annotated[float | None, _option(DATA, "fraction of the data held out (default: 0.05)")] = None,
    epochs: Annotated[int | None, _option(TRAINING, "passes over the data (default: 3)")] = None,
    steps: Annotated[int | None, _option(TRAINING, "optimizer steps, instead of --epochs")] = None,
    global_batch_size: Annotated[
        int | None,
        _option(TRAINING, "sequences per step over all ranks (default: 4)", "--global-batch-size", "--batch-size"),
    ] = None,
    micro_batch_size: Annotated[int | None, _option(TRAINING, "sequences per forward pass (default: 1)")] = None,
    learning_rate: Annotated[
        float | None,
        _option(TRAINING, "peak learning rate (default: 2e-05; with LoRA: 0.001)", "--learning-rate", "--lr"),
    ] = None,
    warmup: Annotated[float | None, _option(TRAINING, "warmup steps, or their fraction (default: 0.1)")] = None,
    schedule: Annotated[str | None, _option(TRAINING, "cosine, linear or constant (default: cosine)")] = None,
    weight_decay: Annotated[float | None, _option(TRAINING, "AdamW weight decay (default: 0)")] = None,
    clip_norm: Annotated[float | None, _option(TRAINING, "maximum gradient norm; 0 disables (default: 1)")] = None,
    seed: Annotated[int | None, _option(TRAINING, "random seed (default: 0)")] = None,
    evaluate_every: Annotated[int | None, _option(TRAINING, "evaluation interval, in steps")] = None,
    early_stopping: Annotated[int | None, _option(TRAINING, "stop after N evaluations without a lower loss")] = None,
    keep_best: Annotated[
        bool, _option(TRAINING, "keep and export the checkpoint with the lowest validation loss", "--keep-best")
    ] = False,
    ranks: Annotated[int | None, _option(PARALLELISM, "number of ranks; the result is the same (default: 1)")] = None,
    max_ranks: Annotated[int | None, _option(PARALLELISM, "upper limit for autoscaling and `muster scale`")] = None,
    tensor_parallel: Annotated[int | None, _option(PARALLELISM, "tensor-parallel degree, at most --parts")] = None,
    pipeline_parallel: Annotated[int | None, _option(PARALLELISM, "number of pipeline stages")] = None,
    parts: Annotated[
        int | None, _option(PARALLELISM, "tensor-parallel partitions; changes the rounding (default: 1)")
    ] = None,
    name: Annotated[str | None, typer.Option(help="job name; MODEL-DATA by default")] = None,
    team: Team = None,
    priority: Priority = None,
    max_runtime: MaxRuntime = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run", help="show one sample with its loss mask; the full installation needs no service for this"
        ),
    ] = False,
    detach: Annotated[bool, typer.Option("--detach", "-d", help="print the job's id and do not follow it")] = False,
    overrides: Changes = None,
    as_json: AsJson = False,
) -> None:
    """Fine-tune a Llama, Qwen2 or Qwen3 model, and follow the job until it ends. Ctrl-C detaches."""
    options = {key: value for key, value in locals().items() if key not in CLI_OPTIONS and value is not None}
    options |= {"model": locate_model(model), "template": template and _read_template(template)}
    if dry_run:
        _show_preview(*_create_preview(options), as_json)
        return
    with connect() as client:
        with upload_bar() as progress:
            done = client.finetune(**options, progress=progress)
        report_submission(client, done, as_json, not detach)
    if not detach:
        err.print(f"export the model with: muster export {done['id']} my-model --format hf", soft_wrap=True)


def _read_template(template: str) -> str:
    """Return the contents of a template file. A built-in name or Jinja source is returned unchanged."""
    if not template.endswith((".jinja", ".jinja2", ".j2")) or "{{" in template or "{%" in template:
        return template
    try:
        source = decode_text(Path(template).read_bytes())
    except ValueError as error:
        raise ValueError(f"--template {template}: the file {error}") from error
    if not source:
        raise ValueError(f"--template {template}: the file is empty; write a Jinja chat template into it")
    return source


def _create_preview(options: Json) -> tuple[Json, Json]:
    """Return the job spec and its preview. The light client has no tokenizer, so it asks the service."""
    if IS_FULL:
        from api.cli.full.preview import preview_locally

        return preview_locally(options)
    with connect() as client, upload_bar() as progress:
        done = client.finetune(**options, dry_run=True, progress=progress)
    spec = {name: value for name, value in done["spec"].items() if name != "bundle"}
    return spec, done["preview"]


def _show_preview(spec: Json, preview: Json, as_json: bool) -> None:
    if as_json:
        print(json.dumps({"id": None, "spec": spec, "preview": preview}))
        return
    print("# job.yaml for the folder that `muster example finetune` creates")
    print(yaml.safe_dump(spec, allow_unicode=True, sort_keys=False))
    print("First sample. The loss covers only the lines marked train.")
    for line, is_trained in format_sample(preview["sample"]):
        out.print(line, style="green" if is_trained else None, soft_wrap=True, highlight=False)
    print(f"\nmodel revision: {preview['revision']}" if preview["revision"] else "")
    print(*(sanitize(note["text"]) for note in preview["notes"]), sep="\n")


def format_sample(spans: Sequence[Json]) -> Iterator[tuple[str, bool]]:
    """Yield labelled lines. A line also ends where the mask changes, so real line breaks are shown as escapes."""
    for span in spans:
        text = span["text"].replace("\r", "\\r").replace("\n", "\\n\n")
        for line in filter(None, text.split("\n")):
            yield f"{'train' if span['is_trained'] else 'masked':<6} | {sanitize(line)}", span["is_trained"]
