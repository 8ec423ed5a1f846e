"""How do rows look in a terminal?"""

import re
from collections.abc import Iterator
from datetime import UTC, datetime
from statistics import median
from typing import Any

from rich.table import Table
from rich.text import Text

from api.rest.mistakes import in_words
from service.control.lifecycle.goodput import JOINING, STALL
from service.control.state.phases import TERMINAL

Json = Any
"""A dict: an answer of the API, or a row made of one."""
OLD = 10.0
"""Seconds after which what is shown of a job says its age."""
PAUSED = "PAUSED"
MAX_JOBS_NAMED = 5
MAX_WHOLE, LEAST_TEXT = 24, 12
"""So many characters of a cell are never cut off; a text that takes several lines has at least so many in each."""
TEXTS = frozenset({"closed", "reason", "text", "began_because", "total", "seconds"})
"""Columns that may take several lines; all others keep to one, however narrow the terminal."""
PARTS = (*STALL, *JOINING)
"""Of the seconds that a change of generations took."""
FOR_ROOM = frozenset({"needs", "missing", "held"})
"""The kinds of reason of a job that waits for room."""
HEX = re.compile(r"[0-9a-f]{40,}")
"""Digests and Ray's node ids: their beginning tells them apart, and --json has them whole."""
CODES = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f]")
OWN_LINE = re.compile(r'File "[^"]*/(?:code-[0-9a-f]+|jobs/[a-z0-9]+/files)/([^"]+)", line (\d+)(?:, in .+)?\n\s+(.+)')
"""A line of the user's own code in a traceback, as static/story.js finds it."""
TIME = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z")


def table(rows: list[Json], columns: list[str]) -> Table:
    """Return a table of the named columns."""
    shown = Table(box=None, header_style="bold", pad_edge=False)
    cells = [[cell(row.get(column)) for column in columns] for row in rows]
    for place, column in enumerate(columns):
        widest = max([len(column), *(len(each[place]) for each in cells)])
        least = min(widest, LEAST_TEXT if column in TEXTS else MAX_WHOLE)
        shown.add_column(column, overflow="fold", no_wrap=column not in TEXTS, min_width=least)
    for each in cells:
        shown.add_row(*map(Text, each))
    return shown


def node_row(node: Json) -> Json:
    """Return a node as a table shows it: memory in GiB, and what is open left out."""
    total = dict(sorted(node["total"].items()))
    if "memory" in total:
        total["memory"] = f"{total['memory'] / (1 << 30):.0f}GiB"
    return node | {"total": total, "closed": node["closed"] or None}


def rank_row(rank: Json) -> Json:
    """Return a rank as a table shows it: its memory, for how much of a step it adds or waits, and if it computes."""
    memory = f"{rank['memory'] / (1 << 30):.2g}GiB" if rank["memory"] else None
    is_idle = rank["first_shard"] is not None and rank["first_shard"] == rank["end_shard"]
    shards = {"first_shard": "repeats", "end_shard": "updates"} if is_idle else {}
    shares = {"reduces": rank["reduce_share"], "waits": rank["bubble_share"]}
    named = {"memory": memory, "node": rank["node_name"] or rank["node"]}
    return rank | named | shards | {name: f"{100 * share:.0f}%" for name, share in shares.items()}


def generation_row(generation: Json) -> Json:
    """Return a generation as a table shows it: `why` it began would read there as why it ended."""
    seconds = {name: generation["seconds"][name] for name in PARTS if generation["seconds"].get(name)}
    return generation | {"began_because": generation["why"], "seconds": seconds}


def event_lines(rows: list[Json]) -> Iterator[str]:
    """Yield the lines of a job's story: what an event says beyond its first line stands below it, as wide as it is."""
    kinds = max([len(row["kind"]) for row in rows], default=0)
    columns = f"{{:>5}}  {{:<19}}  {{:>10}}  {{:<{kinds}}}  {{}}"
    yield columns.format("id", "at", "generation", "kind", "text")
    for row in rows:
        first, *rest = plain(row["text"]).splitlines() or [""]
        yield columns.format(row["id"], cell(row["at"]), cell(row["generation"]), row["kind"], first)
        yield from (f"    {line}" for line in rest)


def drill_text(drill: Json) -> str:
    """Return the report of a fire drill in Markdown."""
    verdicts = {None: "nothing was proven", True: "the promise was kept", False: "THE PROMISE WAS BROKEN"}
    said = {None: "not known", True: "yes", False: "NO"}
    lines = [
        f"# Fire drill {drill['id']}: {verdicts[drill['holds']]}", "",
        f"- committed steps redone: {drill['steps_redone']}",
        f"- each sample exactly once: {said[drill['each_sample_once']]}",
        f"- the same weights as its undisturbed twin: {said[drill['equals_twin']] if drill['twin'] else 'not asked'}",
        f"- seed {drill['seed']}", "",
        "| fault | host | found after s | trains again after s | steps redone | |", "|---|---:|---:|---:|---:|---|",
    ]  # fmt: skip
    for strike in drill["strikes"]:
        cells = [cell(strike[name]) for name in ("fault", "host", "found", "back", "redone", "said")]
        lines.append(f"| {' | '.join(cells)} |")
    return "\n".join(lines)


def here(text: str) -> datetime:
    """Return a time of the API's as the clock of this terminal shows it."""
    return datetime.fromisoformat(text).astimezone()


def cell(value: Any) -> str:
    """Return a value as a table shows it."""
    match value:
        case None:
            return "-"
        case float():
            return f"{value:.4g}"
        case list():
            return ",".join(str(item) for item in value)
        case dict():
            return " ".join(f"{name}={cell(item)}" for name, item in value.items())
        case str() if HEX.fullmatch(value):
            return value[:12] + "…"
        case str() if TIME.fullmatch(value):
            return f"{here(value):%Y-%m-%d %H:%M:%S}"
        case _:
            return plain(str(value))


def plain(text: str) -> str:
    """Return a text without the codes by which it could command a terminal."""
    return CODES.sub("�", text)


BLOCKS = "▁▂▃▄▅▆▇█"


def curve(values: list[float | None]) -> str:
    """Return values as a line of blocks; a gap where there is none."""
    known = [value for value in values if value is not None]
    low, high = min(known, default=0.0), max(known, default=0.0)
    scale = (len(BLOCKS) - 1) / (high - low) if high > low else 0.0
    return "".join(" " if value is None else BLOCKS[round((value - low) * scale)] for value in values)


def log_line(row: Json) -> str:
    """Return a line of a rank's output, with its time and rank before it."""
    rank = "?" if row["rank"] is None else row["rank"]
    return f"{here(row['at']):%H:%M:%S} {row['generation']}/{rank}  {plain(row['text'])}"


def display_phase(job: Json) -> str:
    """Return the phase to display. The API reports a paused job as WAITING."""
    return PAUSED if job["phase"] == "WAITING" and job.get("desired_paused") else str(job["phase"])


def job_row(job: Json) -> Json:
    """Return a job as a line of a list shows it: its step of how many, how fast, and its reason's first line.

    Of one that waits for room only what it needs: who has what is told of the job alone.
    """
    reason = job["reason"].partition("\n")[0]
    if (job.get("reason_parts") or {}).get("kind") in FOR_ROOM:
        reason = reason.partition("; free: ")[0]
    return job | {
        "step": f"{job['step']}/{job['steps_total'] or '?'}", "reason": reason, "phase": display_phase(job),
        "steps/s": job.get("steps_per_second"), "left": lasts(job.get("seconds_left")),
        "loss": job.get("metrics", {}).get("loss"),
    }  # fmt: skip


def lasts(seconds: float | None) -> str | None:
    """Return how long something takes, in the units in which people say it."""
    if seconds is None:
        return None
    if seconds < 90:
        return f"{seconds:.0f} s"
    minutes = round(seconds / 60)
    if minutes < 90:
        return f"{minutes} min"
    hours = round(minutes / 60)
    return f"{minutes // 60} h {minutes % 60} min" if hours < 24 else f"{hours // 24} d {hours % 24} h"


def jobs_that_wait(jobs: list[Json] | None) -> str:
    """Return what becomes of the jobs that had not ended when Muster went down; None: the API did not say."""
    if jobs is None:
        return "the API did not say which jobs wait for the next `muster up`; `muster jobs` shows them then"
    paused, going_on = (
        [job for job in jobs if job["desired_paused"] is is_paused and job["desired_run"] != "cancel"]
        for is_paused in (True, False)
    )
    lines = []
    if going_on:
        count, each = ("1 job waits", "") if len(going_on) == 1 else (f"{len(going_on)} jobs wait", "each ")
        how = f"{each}to go on from its newest checkpoint, if it has one"
        lines.append(f"{count} for the next `muster up`, {how}: {list_jobs(going_on)}")
    if paused:
        lines.append(f"paused until `muster resume`: {list_jobs(paused)}")
    return "\n".join(lines)


def list_jobs(jobs: list[Json]) -> str:
    """Return jobs by name and id, as many as one reads."""
    names = [f"{plain(job['name'])} ({job['id']})" for job in jobs[:MAX_JOBS_NAMED]]
    return ", ".join(names) + (f" and {len(jobs) - MAX_JOBS_NAMED} more" if len(jobs) > MAX_JOBS_NAMED else "")


def old(job: Json) -> str | None:
    """Return what to say when no controller has looked at a job that goes on for a while."""
    age = (datetime.now(UTC) - datetime.fromisoformat(job["as_of"])).total_seconds()
    if job["phase"] in TERMINAL or age <= OLD:
        return None
    return f"as of {lasts(age)} ago: no controller has looked since; see `muster up`"


def refusal(status: int, detail: str, mistakes: list[Json]) -> str:
    """Return why the API refused: of several mistakes, each on a line of its own."""
    if len(mistakes) < 2:
        return f"refused ({status}): {detail}"
    return f"refused ({status}): {len(mistakes)} mistakes\n- " + in_words(mistakes, "\n- ")


def told(job: Json) -> str:
    """Return what befell a job, in a line."""
    counts = (("fault", job.get("faults", 0)), ("rescale", job.get("rescales", 0)), ("step", job["steps_redone"]))
    faults, rescales, steps = (f"{count} {name}{'' if count == 1 else 's'}" for name, count in counts)
    return f"{faults}  {rescales}  {steps} redone"


def end_text(job: Json) -> str:
    """Return how a job ended: of a failure the user's own line, and Muster's stack only where no line is theirs."""
    seen = (job["failure"] or {}).get("traceback") or ""
    lines = [job_text(job | {"failure": None})]
    if found := OWN_LINE.findall(seen):
        file, line, code = found[-1]
        lines += [f"Your line: {file}, line {line}", f"    {code}"]
    elif "Traceback" not in seen:
        lines += [seen] if seen else []
    if "Traceback" in seen:
        lines.append(f"`muster status {job['id']}` has the whole traceback")
    return plain("\n".join(lines))


def job_text(job: Json) -> str:
    """Return a job as a few lines."""
    is_met = job["phase"] in TERMINAL or job["desired_ranks"] in (None, job["ranks"])
    asked = "" if is_met else f" (asked for: {job['desired_ranks']})"
    lines = [
        f"{job['name']} ({job['id']}): {display_phase(job)} — {job['reason']}",
        f"step {job['step']}/{job['steps_total'] or '?'}  epoch {epoch_of(job)}  samples {job['samples']}  "
        f"ranks {job['ranks']}{asked}  generation {job['generation']}",
    ]
    if age := old(job):
        lines.append(age)
    elif job.get("seconds_left") is not None:
        lines.append(f"{job['steps_per_second']:.3g} steps a second  {lasts(job.get('seconds_left'))} left")
    if job["goodput"] is not None and job["generation"] > 1:
        lines.append(f"{told(job)}  goodput {job['goodput']:.1%}  stalled {job['stalled_seconds']:.2f} s")
    if job["metrics"]:
        lines.append("  ".join(f"{name} {cell(value)}" for name, value in sorted(job["metrics"].items())))
    if job["result"] and job["spec"].get("goal") == "plan":
        ranks = (job["spec"].get("ranks") or {}).get("initial") or 1
        lines.append(f"`muster plan {job['id']} --ranks {ranks}` lists its layouts")
    elif job["result"]:
        lines.append(f"weights_sha256 {job['result']['weights_sha256'] or '–'}")
    if job["failure"] and job["failure"].get("traceback"):
        lines.append(job["failure"]["traceback"])
    return plain("\n".join(lines))


def epoch_of(job: Json) -> str:
    """Return the epoch as people count, from 1 on, and how many there are if the job says so."""
    whole, now = job.get("spec", {}).get("epochs"), job["epoch"] + 1
    return f"{min(now, whole)}/{whole}" if whole else f"{now}"


def result_text(done: Json) -> str:
    """Return what a local run left as a few lines."""
    metrics = "  ".join(f"{name} {cell(value)}" for name, value in sorted(done["metrics"].items()))
    numbers = f"step {done['steps']}  samples {done['samples']}  ranks {done['ranks']}  {lasts(done['seconds'])}"
    return plain("\n".join([numbers, *filter(None, [metrics]), f"weights_sha256 {done['weights_sha256']}"]))


def taken(events: list[Json]) -> list[Json]:
    """Return what the parts of a step take each rank, in milliseconds, by the events of a timeline."""
    ranks = {event["pid"]: event["args"]["sort_index"] for event in events if event["name"] == "process_sort_index"}
    rows = []
    for host, rank in sorted(ranks.items(), key=lambda item: item[1]):
        made = [event["args"] for event in events if event.get("cat") == "step" and event["pid"] == host]
        parts = {name: median(step[name] for step in made) for name in made[0]} if made else {}
        rows.append({"rank": rank, "steps": len(made), **parts})
    return rows
