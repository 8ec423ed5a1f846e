"""Terminal formatting of jobs, ranks, events and tables."""

import math
import re
from collections.abc import Iterator, Sequence
from datetime import datetime, timezone
from statistics import median
from typing import Any

from rich.table import Table
from rich.text import Text

from api.responses import TERMINAL_PHASES
from workers.common.jobfolder.command import is_plain_script, is_tokenizing
from workers.common.messages.codes import Code
from workers.common.messages.reason import Reason, abridge, error_code
from workers.common.spec.errors import format_errors

Json = Any
"""An API response, or a table row derived from one."""
STALE_SECONDS = 10.0
"""Age after which a job's status is flagged as stale."""
PAUSED = "PAUSED"
SUSPENDED = "SUSPENDED"
STALLED = "STALLED"
OWNERSHIP = ("owner", "team", "priority")
"""Job fields that older servers omit."""
# The node labels that Muster detects.
TYPE_LABELS = ["cpu-type", "npu-type", "gpu-type"]
CLASS_LABELS = ["cpu-class", "npu-class", "gpu-class"]
MAX_JOBS_NAMED = 5
MAX_STATUS_METRICS = 50
STANDARD_METRICS = ("loss", "eval_loss", "gradient_norm", "learning_rate")
"""A status shows these, however many metrics the job has."""
REWARD_METRICS = ("reward", "eval_reward")
"""A status shows these first, on a line of their own."""
UNTRUNCATED_WIDTH = 24
"""Width up to which a cell is never truncated, in characters."""
MIN_WRAP_WIDTH = 12
"""Minimum width of a wrapped column, in characters."""
WRAPPED_COLUMNS = frozenset(
    {"closed", "reason", "text", "why", "total", "seconds", "types", "labels", "health", "samples", "note"}
)
HEADERS = {
    "why": "start_reason",
    "from_step": "start_step",
    "ended_step": "end_step",
    "at": "time",
    "text": "message",
    "part": "tp_rank",
    "reduce_share": "all_reduce",
    "bubble_share": "bubble",
    "left": "eta",
    "is_alive": "alive",
    "closed": "cordon_reason",
    "total": "capacity",
    "copies": "data_parallel",
    "whole": "step_total",
    "fetch": "data",
    "graph": "fwd_bwd",
    "sum": "accumulate",
    "exchange": "all_reduce",
    "add": "peer_sum",
    "apply": "optimizer",
}
"""Column headers for API fields. --json keeps the field names."""
REGROUP_PHASES = ("detect", "decide", "form", "copy", "start", "import", "build", "probe")
"""The phases during which training stalls, followed by the startup phases of a joining rank."""
CAPACITY_CODES = frozenset({Code.NEEDS, Code.MISSING, Code.HELD, Code.SUSPENDED_STATUS})
"""Message codes of a job that is waiting for capacity."""
HEX = re.compile(r"[0-9a-f]{40,}")
"""Digests and Ray node ids, which tables abbreviate. --json prints them in full."""
CONTROL_CHARACTERS = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f]")
ESCAPE_SEQUENCES = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\(B|\]8;[^\x07\x1b\n]*(?:\x07|\x1b\\))")
"""Colors and cursor movements (ECMA-48 CSI), the reset of `tput sgr0`, and OSC 8 links. The web UI strips the same."""
USER_FRAME = re.compile(
    r'(?:File "|In file )[^"\n]*/(?:code-[0-9a-f]+|jobs/[a-z0-9]+/files|script-\w+(?:/up)+/files)/([^"\n]+?)'
    r'(?:", line |:)(\d+).*(?:\n(?! *File ") +(.+))?'
)
"""A frame in user code, of a Python traceback or of a compiled graph. The web UI uses the same pattern."""
TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z")


def table(rows: list[Json], columns: list[str]) -> Table:
    """Return a table of the named columns."""
    result = Table(box=None, header_style="bold", pad_edge=False)
    cells = [[format_cell(row.get(column)) for column in columns] for row in rows]
    for index, column in enumerate(columns):
        header = HEADERS.get(column, column)
        widest = max([len(header), *(len(row_cells[index]) for row_cells in cells)])
        min_width = min(widest, MIN_WRAP_WIDTH if column in WRAPPED_COLUMNS else UNTRUNCATED_WIDTH)
        result.add_column(header, overflow="fold", no_wrap=column not in WRAPPED_COLUMNS, min_width=min_width)
    for row_cells in cells:
        result.add_row(*map(Text, row_cells))
    return result


def node_row(node: Json) -> Json:
    """Format a node as a table row, with memory in GiB."""
    total = dict(sorted(node["total"].items()))
    if "memory" in total:
        total["memory"] = f"{total['memory'] / (1 << 30):.0f}GiB"
    labels = node.get("labels", {})  # older servers omit them
    types, classes = ([labels[key] for key in keys if key in labels] for keys in (TYPE_LABELS, CLASS_LABELS))
    own = {key: value for key, value in labels.items() if key not in TYPE_LABELS + CLASS_LABELS}
    cells = {
        "types": ", ".join(types),
        "class": ",".join(map(_abbreviate_class, classes)),
        "labels": own,
        "closed": node["closed"],
    }
    return node | {"total": total} | {name: value or None for name, value in cells.items()}


def _abbreviate_class(label: str) -> str:
    return ".".join(digest[:4] for digest in label.split("."))


def penalty_rows(node: Json) -> Iterator[Json]:
    """Format a node's quarantines and exclusions as table rows."""
    for penalty in node.get("penalties", ()):  # older servers omit them
        yield {
            "node": node["name"],
            "penalty": penalty["kind"],
            "jobs": abridge(penalty["jobs"], MAX_JOBS_NAMED) or None,
            "until": penalty["until"] or "uncordoned",
            "reason": penalty["reason"],
        }


def device_rows(node: Json) -> Iterator[Json]:
    """Format a node's accelerators as table rows."""
    for device in node.get("devices", ()):
        used = device["memory_used"]
        total = device["memory_total"]
        busy = device["utilization"]
        degrees = device["temperature"]
        yield {
            "node": node["name"],
            "device": f"{device['kind']}{'' if device['index'] is None else device['index']}",
            "model": device["model"] or None,
            "health": ": ".join(filter(None, (device["health"], device["detail"]))),
            "utilization": None if busy is None else f"{busy:.0%}",
            "memory": None if used is None or total is None else f"{used / (1 << 30):.1f}/{total / (1 << 30):.0f}GiB",
            "temperature": None if degrees is None else f"{degrees:.0f}C",
            "hccl": device.get("hccl"),
        }


def rank_row(rank: Json) -> Json:
    """Format a rank as a table row, with all-reduce and pipeline bubble time as percentages of a step."""
    memory = f"{rank['memory'] / (1 << 30):.2g}GiB" if rank["memory"] else None
    count = None
    if rank["first_shard"] is not None:
        own = range(rank["first_shard"] + rank.get("weight_shard", 0), rank["end_shard"], rank.get("weight_shards", 1))
        count = len(own) if rank["first_shard"] < rank["end_shard"] else "standby"
    shares = {name: f"{rank[name]:.0%}" for name in ("reduce_share", "bubble_share")}
    return rank | shares | {"memory": memory, "node": rank["node_name"] or rank["node"], "micro_batches": count}


def generation_row(generation: Json) -> Json:
    """Format a generation as a table row."""
    seconds = {name: generation["seconds"][name] for name in REGROUP_PHASES if generation["seconds"].get(name)}
    return generation | {"seconds": seconds}


def with_code(text: str, parts: Json) -> str:
    """Append a message's error code, if it has one, to its first line."""
    first, newline, rest = text.partition("\n")
    code = error_code(parts)
    return f"{first} [{code}]{newline}{rest}" if code else text


def event_lines(rows: list[Json]) -> Iterator[str]:
    """Format an event history. Continuation lines are indented and not wrapped."""
    kind_width = max([len(row["kind"]) for row in rows], default=0)
    template = f"{{:>5}}  {{:<19}}  {{:>10}}  {{:<{kind_width}}}  {{}}"
    yield template.format("id", "time", "generation", "kind", "message")
    for row in rows:
        first, *rest = sanitize(row["text"]).splitlines() or [""]
        yield template.format(
            row["id"],
            format_cell(row["at"]),
            format_cell(row["generation"]),
            row["kind"],
            with_code(first, row.get("text_parts")),
        )
        yield from (f"    {line}" for line in rest)


def drill_text(drill: Json) -> str:
    """Return the report of a fire drill in Markdown."""
    verdicts = {None: "inconclusive", True: "passed", False: "FAILED"}
    labels = {None: "unknown", True: "yes", False: "NO"}
    lines = [
        f"# Fire drill {drill['id']}: {verdicts[drill['holds']]}",
        "",
        f"- committed steps redone: {drill['steps_redone']}",
        f"- each sample exactly once: {labels[drill['each_sample_once']]}",
        f"- weights match the baseline run: {labels[drill['equals_twin']] if drill['twin'] else 'not requested'}",
        f"- seed {drill['seed']}",
        "",
        "| fault | host | detection (s) | recovery (s) | steps redone | |",
        "|---|---:|---:|---:|---:|---|",
    ]
    for strike in drill["strikes"]:
        cells = [format_cell(strike[name]) for name in ("fault", "host", "found", "back", "redone", "said")]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def to_local_time(text: str) -> datetime:
    """Convert an API timestamp to the local time zone."""
    # Python 3.10 parses neither the Z suffix nor a fraction with other than three or six digits.
    padded = re.sub(r"\.\d+", lambda fraction: fraction[0].ljust(7, "0")[:7], text)
    return datetime.fromisoformat(padded.replace("Z", "+00:00")).astimezone()


def add_local_zone(text: str | None) -> str | None:
    """Interpret a date or time without a zone as local. The API parses or rejects anything else."""
    try:
        return text and datetime.fromisoformat(text).astimezone().isoformat()
    except (ValueError, OverflowError, OSError):
        return text


def format_cell(value: Any) -> str:
    """Format a value for a table cell."""
    match value:
        case None:
            return "-"
        case float():
            return f"{value:.0f}" if 1e4 <= abs(value) < 1e10 else f"{value:.4g}"
        case list():
            return sanitize(",".join(str(item) for item in value))
        case dict():
            return " ".join(f"{sanitize(str(name))}={format_cell(item)}" for name, item in value.items())
        case str() if HEX.fullmatch(value):
            return value[:12] + "…"
        case str() if TIME.fullmatch(value):
            return f"{to_local_time(value):%Y-%m-%d %H:%M:%S}"
        case _:
            return sanitize(str(value))


def sanitize(text: str) -> str:
    """Strip colors and cursor movements, and replace all other terminal control characters."""
    return CONTROL_CHARACTERS.sub("�", ESCAPE_SEQUENCES.sub("", text))


def decode_floats(row: Json) -> Json:
    """Return a metric point or bucket with its non-finite values as floats. Older servers send only None."""
    return row | {key: float(text) for key, text in row.get("non_finite", {}).items()}


def decode_latest_metrics(job: Json) -> dict[str, float | None]:
    """Return a job's latest metrics, with non-finite values as floats."""
    non_finite = {name: float(text) for name, text in job.get("non_finite_metrics", {}).items()}
    return {**job.get("metrics", {}), **non_finite}


def select_main_metric(job: Json) -> str:
    """Return the metric that shows whether a job is learning. A policy loss stays near 0 either way."""
    return "reward" if "reward" in job.get("metrics", ()) else "loss"


def select_metric_columns(jobs: list[Json]) -> list[str]:
    """Return the main metrics of these jobs."""
    return sorted({select_main_metric(job) for job in jobs if job.get("metrics")}, reverse=True) or ["loss"]


def metric_row(buckets: list[Json], latest: dict[str, float | None]) -> Json:
    """Format the buckets of one metric as a table row."""
    buckets = [decode_floats(bucket) for bucket in buckets]
    last = buckets[-1]
    bounds = [bucket[key] for bucket in buckets for key in ("min", "max") if bucket[key] is not None]
    ordered = [value for value in bounds if not math.isnan(value)] or bounds
    return {
        "metric": last["name"],
        "step": last["step"],
        "last": latest.get(last["name"], last["mean"]),
        "min": min(ordered, default=None),
        "max": max(ordered, default=None),
        "curve": sparkline([math.nan if bucket.get("nan_count") else bucket["mean"] for bucket in buckets]),
    }


BLOCKS = "▁▂▃▄▅▆▇█"
NON_FINITE_MARKS = {"inf": "↑", "-inf": "↓", "nan": "×"}  # noqa: RUF001


def sparkline(values: list[float | None]) -> str:
    """Render values as block characters, with gaps for None and marks for non-finite values."""
    finite = [value for value in values if value is not None and math.isfinite(value)]
    low = min(finite, default=0.0)
    high = max(finite, default=0.0)
    span = (high - low) or 1

    def draw(value: float | None) -> str:
        if value is None:
            return " "
        if not math.isfinite(value):
            return NON_FINITE_MARKS[str(value)]
        return BLOCKS[round((value - low) / span * (len(BLOCKS) - 1))]

    return "".join(map(draw, values))


def rollout_lines(rollout: Json) -> Iterator[str]:
    """Format a step's prompt and its completions, the best first. Quoting keeps their text apart from the rewards."""
    yield f"step {rollout['step']}  prompt"
    yield _quote_text(rollout["prompt"])
    for completion in sorted(rollout["completions"], key=lambda each: -each["advantage"]):
        facts = [f"{format_cell(name)} {format_cell(value)}" for name, value in completion["rewards"].items()]
        facts += [f"advantage {round(completion['advantage'], 6):+.3g}"] if facts else []
        facts.append(f"tokens {completion['tokens']}{' (truncated)' if completion['is_truncated'] else ''}")
        yield "\n" + "  ".join(facts)
        yield _quote_text(completion["text"])


def _quote_text(text: str) -> str:
    return "\n".join(f"  | {line}" for line in sanitize(text.replace("\r\n", "\n")).split("\n"))


def log_line(row: Json) -> str:
    """Return a line of a rank's output, with its time and rank before it."""
    rank = "?" if row["rank"] is None else row["rank"]
    return f"{to_local_time(row['at']):%H:%M:%S} {row['generation']}/{rank}  {sanitize(row['text'])}"


def display_phase(job: Json) -> str:
    """Return the phase to display. The API has no phases for stalled, paused and suspended jobs."""
    if job.get("is_stalled"):
        return STALLED
    if job["phase"] != "WAITING":
        return str(job["phase"])
    if job.get("desired_paused"):
        return PAUSED
    return SUSPENDED if job.get("is_suspended") else "WAITING"


def select_ownership_columns(jobs: list[Json]) -> list[str]:
    """Return those of owner, team and priority in which the jobs differ."""
    return [name for name in OWNERSHIP if len({job.get(name) for job in jobs}) > 1]


def job_row(job: Json) -> Json:
    """Format a job as a table row. The reason is shortened to its first line, without capacity details."""
    reason = job["reason"].partition("\n")[0]
    if (job.get("reason_parts") or {}).get("kind") in CAPACITY_CODES:
        reason = reason.partition(f"; {Reason.of(Code.FREE, rooms='')}")[0]
    main_metric = select_main_metric(job)
    return job | {
        "step": format_step(job),
        "reason": reason,
        "phase": display_phase(job),
        "steps/s": job.get("steps_per_second"),
        "left": format_duration(job.get("seconds_left")),
        main_metric: decode_latest_metrics(job).get(main_metric),
        "age": format_duration(_seconds_since(job["created"])),
        "labels": job.get("spec", {}).get("labels") or None,
        "note": job.get("note") or None,
        **job.get("columns", {}),
    }


def format_step(job: Json) -> str | None:
    """Format the step, with the total if it is known. Returns None if the job has reported neither."""
    if job["steps_total"]:
        return f"{job['step']}/{job['steps_total']}"
    return str(job["step"]) if job["step"] else None


def _seconds_since(timestamp: str) -> float:
    return max(0.0, (datetime.now(timezone.utc) - to_local_time(timestamp)).total_seconds())


def format_duration(seconds: float | None) -> str | None:
    """Format seconds in a readable unit."""
    if seconds is None:
        return None
    if seconds < 90:
        return f"{seconds:.0f} s"
    minutes = round(seconds / 60)
    if minutes < 90:
        return f"{minutes} min"
    hours = round(minutes / 60)
    return f"{minutes // 60} h {minutes % 60} min" if hours < 24 else f"{hours // 24} d {hours % 24} h"


def describe_interrupted_jobs(jobs: list[Json] | None) -> str:
    """Describe the unfinished jobs after `muster down`. `jobs` is None if the API did not respond."""
    if jobs is None:
        return "the API did not respond; run `muster jobs` after the next `muster up` to see unfinished jobs"
    unfinished = [job for job in jobs if job["desired_run"] != "cancel"]
    paused = [job for job in unfinished if job["desired_paused"]]
    active = [job for job in unfinished if not job["desired_paused"]]
    scripts = [job for job in active if is_plain_script(job["spec"]) and not is_tokenizing(job["spec"]["script"])]
    others = [job for job in active if job not in scripts]
    lines = []
    for group, how in (
        (others, "to resume from its latest checkpoint, if any"),
        (scripts, "to restart its script, possibly from step 0 (`muster events JOB` then says where)"),
    ):
        if group:
            count, each = ("1 job waits", "") if len(group) == 1 else (f"{len(group)} jobs wait", "each ")
            lines.append(f"{count} for the next `muster up`, {each}{how}: {list_jobs(group)}")
    if paused:
        lines.append(f"paused until `muster resume`: {list_jobs(paused)}")
    return "\n".join(lines)


def list_jobs(jobs: list[Json]) -> str:
    """Format the names and ids of the first few jobs."""
    names = [f"{sanitize(job['name'])} ({job['id']})" for job in jobs[:MAX_JOBS_NAMED]]
    return ", ".join(names) + (f" and {len(jobs) - MAX_JOBS_NAMED} more" if len(jobs) > MAX_JOBS_NAMED else "")


def stale_warning(job: Json) -> str | None:
    """Return a warning if no controller has updated an active job recently."""
    age = _seconds_since(job["as_of"])
    if job["phase"] in TERMINAL_PHASES or age <= STALE_SECONDS:
        return None
    is_disk = (job.get("reason_parts") or {}).get("kind") == Code.DISK_STATUS  # the reason then has the remedy
    remedy = "" if is_disk else "; see `muster doctor`"
    return f"as of {format_duration(age)} ago: no controller update since then{remedy}"


def format_api_error(status: int, detail: str, mistakes: list[Json]) -> str:
    """Format an error response, with one line per invalid field."""
    if len(mistakes) < 2:
        return f"error ({status}): {detail}"
    return f"error ({status}): {len(mistakes)} problems\n- " + format_errors(mistakes, "\n- ")


def _format_fault_counts(job: Json) -> str:
    counts = (("fault", job.get("faults", 0)), ("rescale", job.get("rescales", 0)), ("step", job["steps_redone"]))
    faults, rescales, steps = (f"{count} {name}{'' if count == 1 else 's'}" for name, count in counts)
    return f"{faults}  {rescales}  {steps} redone"


def end_text(job: Json) -> str:
    """Format a finished job. For a failure, show the innermost user frame instead of the full traceback."""
    failure = job["failure"] or {}
    traceback = failure.get("traceback") or ""
    lines = [job_text(job | {"failure": None})]
    if frame := _format_user_frame(failure):
        lines += frame
    elif traceback and "Traceback" not in traceback:
        lines.append(traceback)
    if "Traceback" in traceback:
        lines.append(f"`muster status {job['id']}` shows the full traceback")
    return sanitize("\n".join(lines))


def _format_user_frame(failure: Json) -> list[str]:
    """Return the place and the source of the innermost user frame of a failure, if it has one."""
    frames = USER_FRAME.findall(sanitize(failure.get("traceback") or ""))
    if not frames or failure.get("kind") == "STARTUP":  # then the node, the storage or Muster is the cause
        return []
    file, line, code = frames[-1]
    return [f"In your code: {file}, line {line}", *([f"    {code}"] if code else [])]


def format_annotations(job: Json) -> list[str]:
    """Format a job's labels and its note, if it has them."""
    parts = {"labels": job.get("spec", {}).get("labels"), "note": job.get("note")}
    return [f"{name}: {format_cell(value)}" for name, value in parts.items() if value]


def source_row(source: Json) -> Json:
    """Format a source of a mixture as a table row."""
    tokens = None if source["tokens"] is None else f"{source['tokens']:,}"
    share = None if source["share"] is None else f"{100 * source['share']:.3g}%"
    evaluation = source["evaluation"] | source["non_finite"]
    return source | evaluation | {"source": source["name"], "share": share, "tokens": tokens}


def _is_tokenizing(job: Json) -> bool:
    return is_tokenizing(job.get("spec", {}).get("script") or ())


def _format_metrics(job: Json, sources: Sequence[Json]) -> list[str]:
    """Return a line about a job's token budget and its MFU, and one with the metrics of no source."""
    of_sources = {f"{name}/{source['name']}" for source in sources for name in source["evaluation"]}
    metrics = {name: value for name, value in decode_latest_metrics(job).items() if name not in of_sources}
    if _is_tokenizing(job):
        counts = sorted((job["result"]["evaluation"] if job["result"] else metrics).items())
        return ["  ".join(f"{name} {value or 0:,.0f}" for name, value in counts)] if counts else []
    parts = []
    has_mfu = 0 < (metrics.get("mfu") or 0) <= 1  # a program's own metric of this name may be a percentage already
    if metrics.get("token_budget"):
        # A job may end without the controller having seen its last report.
        trained = max(metrics.pop("tokens_trained", None) or 0, sum(source["tokens"] or 0 for source in sources))
        parts.append(f"tokens {trained:,.0f} of {metrics.pop('token_budget'):,.0f}")
        metrics.pop("tokens", None)
    if (parts or has_mfu) and (rate := metrics.pop("tokens_per_second", None)):
        parts.append(f"{rate:,.0f} tokens/s")
    if has_mfu:
        parts.append(f"MFU {metrics.pop('mfu'):.1%}")
    lines = ["  ".join(parts)] if parts else []
    if "reward" in metrics:
        lines.append(_take_rewards(metrics, job["result"] or {}))
    has_rollouts = {"completion_length", "truncated_fraction"} <= metrics.keys()
    # With rollouts, nearly every metric has a counterpart for the validation prompts.
    names = [name for name in metrics if name in STANDARD_METRICS or not (has_rollouts and name.startswith("eval_"))]
    shown = sorted(names, key=lambda name: (name not in STANDARD_METRICS, "/" in name, name))[:MAX_STATUS_METRICS]
    if shown:
        lines.append("  ".join(f"{name} {format_cell(metrics[name])}" for name in sorted(shown)))
    if len(metrics) > len(shown):
        lines.append(f"and {len(metrics) - len(shown):,} more metrics, which `muster metrics {job['id']}` lists")
    if has_rollouts:
        lines.append(f"`muster metrics {job['id']} --completions` shows sample completions")
    return lines


def _take_rewards(metrics: dict[str, float | None], result: Json) -> str:
    """Remove the mean rewards from `metrics`, and format them. The final evaluation may be only in the result."""
    rewards = {name: metrics.pop(name) for name in REWARD_METRICS if name in metrics} | result.get("evaluation", {})
    return "  ".join(f"{name} {format_cell(rewards[name])}" for name in REWARD_METRICS if name in rewards)


def job_text(job: Json, sources: Sequence[Json] = ()) -> str:
    """Format a job's status summary, without the metrics of `sources`."""
    is_met = job["phase"] in TERMINAL_PHASES or job["desired_ranks"] in (None, job["ranks"])
    requested = "" if is_met else f" (requested: {job['desired_ranks']})"
    step = format_step(job)
    is_stream = bool(sources) or "token_budget" in job.get("metrics", ())
    epoch = "" if is_stream and not job["spec"].get("epochs") else f"  epoch {format_epoch(job)}"
    samples = f"  samples {job['samples']}" if job["samples"] else ""  # Muster cannot count those of some scripts
    progress = f"step {step}{epoch}{samples}  " if step else ""
    if step and _is_tokenizing(job):
        progress = f"parts {step}  "
    lines = [
        f"{job['name']} ({job['id']}): {display_phase(job)} — {with_code(job['reason'], job.get('reason_parts'))}",
        f"{progress}ranks {job['ranks']}{requested}  generation {job['generation']}",
    ]
    if ownership := "  ".join(f"{name} {job[name]}" for name in OWNERSHIP if job.get(name)):
        lines.append(ownership)
    lines += format_annotations(job)
    if warning := stale_warning(job):
        lines.append(warning)
    elif job.get("seconds_left") is not None:
        lines.append(f"{job['steps_per_second']:.3g} steps/s  {format_duration(job.get('seconds_left'))} left")
    if job["goodput"] is not None and (job["generation"] > 1 or job["stalled_seconds"]):
        lines.append(
            f"{_format_fault_counts(job)}  goodput {job['goodput']:.1%}  stalled {job['stalled_seconds']:.2f} s"
        )
    lines += _format_metrics(job, sources)
    has_final_conformance = job["phase"] == "FAILED" or "conformance" in (job["result"] or ())
    if job.get("conformance") and not has_final_conformance:
        lines.append(f"conformance: {job['conformance']}")
    if job["result"] and job["spec"].get("goal") == "plan":
        ranks = (job["spec"].get("ranks") or {}).get("initial") or 1
        lines.append(f"`muster plan {job['id']} --ranks {ranks}` lists its layouts")
    elif job["result"] and not _is_tokenizing(job):
        lines += _format_result(job["result"])
    if job["failure"] and job["failure"].get("traceback"):
        lines += [*_format_user_frame(job["failure"]), job["failure"]["traceback"]]
    return sanitize("\n".join(lines))


def continuation_lines(job: Json) -> list[str]:
    """Return where a waiting job continues, or what a script is known to lose in a restart."""
    if not job.get("continuation") or job["continuation_parts"]["kind"] == Code.STOP_UNDECIDED:
        return []
    return [sanitize(job["continuation"] if job["phase"] == "WAITING" else f"warning: {job['continuation']}")]


def stack_lines(events: Sequence[Json]) -> list[str]:
    """Return the stack traces that were recorded during a job's current stall."""
    lines: list[str] = []
    for event in events:
        if event["kind"] in ("TROUBLE_OVER", "RUNNING"):
            lines = []
        elif event["kind"] == "EVIDENCE":
            lines.append(sanitize(event["text"]))
    return lines


def batch_size_lines(events: Sequence[Json]) -> list[str]:
    """Return an elastic script's batch sizes, which only its ranks know."""
    notes = (event.get("text_parts") or {} for event in events)
    if sizes := next((note["values"] for note in notes if note.get("kind") == Code.ELASTIC_ADOPTED), None):
        return ["global batch size {batch}  workers {workers}  micro-batch size {size}".format_map(sizes)]
    return []


def _format_result(result: Json) -> list[str]:
    """Return the lines about the steps, the best checkpoint, the conformance check and the final weights."""
    lines = [f"stopped early at step {result['steps']}"] if result.get("stopped_early") else []
    if counts := result.get("step_counts"):
        lines.append("steps: " + ", ".join(f"{count} {name.replace('_', ' ')}" for name, count in counts.items()))
    if peak := result.get("peak_device_memory"):
        lines.append(f"peak device memory: {peak >> 20:,} MiB")
    if best := result.get("best"):
        value = format_cell(best["value"])
        digest = format_cell(best["weights_sha256"])
        lines.append(f"best checkpoint: step {best['step']}  {best['metric']} {value}  weights {digest}")
    lines += [f"conformance: {verdict['text']}" for verdict in result.get("conformance", ())]
    lines.append(f"weights_sha256 {result['weights_sha256'] or '–'}")
    if not result.get("bitwise_reproducible", True):
        lines.append("not bitwise reproducible (determinism: relaxed)")
    return lines


def format_epoch(job: Json) -> str:
    """Format the epoch, counted from 1, with the total if the spec sets one."""
    total = job.get("spec", {}).get("epochs")
    current = job["epoch"] + 1
    return f"{min(current, total)}/{total}" if total else f"{current}"


def result_text(done: Json) -> str:
    """Format the result of a local run."""
    latest = dict(done["metrics"])
    rewards = _take_rewards(latest, done) if "reward" in latest else ""
    metrics = "  ".join(f"{name} {format_cell(value)}" for name, value in sorted(latest.items()))
    numbers = (
        f"step {done['steps']}  samples {done['samples']}  ranks {done['ranks']}  {format_duration(done['seconds'])}"
    )
    return sanitize("\n".join([numbers, *filter(None, [rewards, metrics]), *_format_result(done)]))


def summarize_trace(events: list[Json]) -> list[Json]:
    """Return the median duration of each step phase per rank, in milliseconds."""
    ranks = {event["pid"]: event["args"]["sort_index"] for event in events if event["name"] == "process_sort_index"}
    rows = []
    for host, rank in sorted(ranks.items(), key=lambda item: item[1]):
        steps = [event["args"] for event in events if event.get("cat") == "step" and event["pid"] == host]
        parts = {name: median(step[name] for step in steps) for name in steps[0]} if steps else {}
        rows.append({"rank": rank, "steps": len(steps), **parts})
    return rows
