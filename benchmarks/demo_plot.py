"""The README's picture: the losses and ranks of the demo's two jobs, as SVG text that depends only on their record."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from benchmarks.report import Json

DEMO_RUN = Path(__file__).with_name("demo_run.json")
"""Written by `python -m benchmarks.publish --demo`."""
WIDTH = 480
HEIGHT = 424
"""A narrow image keeps its text legible on a phone."""
ZOOM = 1.25
LEFT = 56
RIGHT = 460
BLUE = "#3b75af"
SAND = "#f3c98b"
RED = "#c62828"
GREEN = "#1b7a3d"
HASH_DIGITS = 16
KILL = f'd="M-5 -5L5 5M-5 5L5 -5" stroke="{RED}" stroke-width="3"'
RESCALE = f'd="M0 -6L6 0L0 6L-6 0z" fill="{GREEN}"'
UNDISTURBED = f'fill="none" stroke="{SAND}" stroke-width="7" stroke-linejoin="round"'
DISTURBED = f'fill="none" stroke="{BLUE}" stroke-width="1.8" stroke-linejoin="round"'
WORDS = {
    "title": ("Kills and rescales do not change the result", "故障与扩缩容不改变训练结果"),
    "elastic": ("Disturbed run", "受干扰的训练"),
    "baseline": ("Undisturbed run", "无干扰的训练"),
    "kill": ("Rank killed", "rank 被终止"),
    "rescale": ("Rescale", "扩缩容"),
    "loss": ("Loss", "损失"),
    "ranks": ("Ranks", "rank 数"),
    "step": ("Step", "步数"),
    "hash": ("SHA-256 of the final weights", "最终权重的 SHA-256"),
}
"""The labels in English and Chinese."""


@dataclass(frozen=True, slots=True)
class Panel:
    """A plot area whose horizontal axis is the step."""

    top: int
    bottom: int
    ticks: list[float]
    steps: int

    def x(self, step: float) -> float:
        """Return the horizontal position of a step."""
        return round(LEFT + (RIGHT - LEFT) * step / self.steps, 1)

    def y(self, value: float) -> float:
        """Return the vertical position of a value."""
        return round(self.bottom - (self.bottom - self.top) * value / self.ticks[-1], 1)

    def draw_line(self, points: list[tuple[float, float]], style: str) -> str:
        """Return a line through (step, value) pairs."""
        return f'<polyline points="{" ".join(f"{self.x(step)},{self.y(value)}" for step, value in points)}" {style}/>'

    def draw_axis(self, label: str) -> Iterator[str]:
        """Yield the vertical axis and its grid."""
        for tick in self.ticks:
            yield f'<path d="M{LEFT} {self.y(tick)}H{RIGHT}" stroke="#e4e4e4"/>'
            yield f'<text x="{LEFT - 7}" y="{self.y(tick) + 5:g}" text-anchor="end">{tick:g}</text>'
        middle = (self.top + self.bottom) // 2
        yield f'<text transform="translate(20 {middle}) rotate(-90)" text-anchor="middle">{label}</text>'


def list_ticks(highest: float) -> list[float]:
    """Return at most seven round values that cover zero to `highest`."""
    power = 10.0 ** math.floor(math.log10(highest / 6))
    step = next(factor * power for factor in (1, 2, 5, 10) if 6 * factor * power >= highest)
    return [index * step for index in range(math.ceil(highest / step) + 1)]


def list_rank_corners(run: Json, steps: int) -> list[tuple[float, float]]:
    """Return the corners of the line that shows a job's ranks by step."""
    generations = run["generations"]
    ends = [*(each["from_step"] for each in generations[1:]), steps]
    spans = zip(generations, ends, strict=True)
    return [(step, each["ranks"]) for each, end in spans for step in (each["from_step"], end)]


def draw_changes(run: Json, losses: Panel, ranks: Panel) -> Iterator[str]:
    """Yield a marker and a vertical line for each kill and rescale."""
    for before, after in pairwise(run["generations"]):
        marker, color = (KILL, RED) if before["outcome"] == "RANK_CRASH" else (RESCALE, GREEN)
        x = losses.x(after["from_step"])
        yield f'<path d="M{x} {losses.top - 10}V{ranks.bottom}" stroke="{color}" stroke-dasharray="3 3"/>'
        yield f'<path transform="translate({x} {losses.top - 12})" {marker}/>'


def draw_legend(runs: Json, words: dict[str, str]) -> Iterator[str]:
    """Yield the meaning of the markers at the top, and that of each line with its job's hash at the bottom."""
    for x, name, marker in ((130, "kill", KILL), (280, "rescale", RESCALE)):
        yield f'<path transform="translate({x} 47)" {marker}/><text x="{x + 13}" y="52">{words[name]}</text>'
    yield f'<text x="{RIGHT}" y="366" text-anchor="end" font-weight="bold">{words["hash"]}</text>'
    for y, name, style in ((388, "elastic", DISTURBED), (410, "baseline", UNDISTURBED)):
        digest = runs[name]["weights_sha256"][:HASH_DIGITS]
        yield f'<path d="M{LEFT} {y - 5}h28" {style}/><text x="{LEFT + 36}" y="{y}">{words[name]}</text>'
        yield f'<text x="{RIGHT}" y="{y}" text-anchor="end" font-family="Menlo, Consolas, monospace">{digest}…</text>'


def draw_demo(runs: Json, is_chinese: bool) -> str:
    """Return the picture of a record of examples/demo.py. Its opaque background keeps it legible on dark pages."""
    words = {name: pair[is_chinese] for name, pair in WORDS.items()}
    steps = runs["baseline"]["losses"][-1][0]
    max_ranks = max(each["ranks"] for each in runs["elastic"]["generations"])
    losses = Panel(84, 230, list_ticks(max(value for run in runs.values() for _, value in run["losses"])), steps)
    ranks = Panel(252, 306, list(range(max_ranks + 1)), steps)
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{ZOOM * WIDTH:g}" height="{ZOOM * HEIGHT:g}"'
        f' viewBox="0 0 {WIDTH} {HEIGHT}" font-family="Helvetica, Arial, sans-serif" font-size="15" fill="#222">',
        f'<rect width="{WIDTH}" height="{HEIGHT}" rx="8" fill="#fff"/>',
        f'<text x="{WIDTH // 2}" y="26" text-anchor="middle" font-size="18" font-weight="bold">{words["title"]}</text>',
        *losses.draw_axis(words["loss"]),
        *ranks.draw_axis(words["ranks"]),
        *draw_changes(runs["elastic"], losses, ranks),
    ]
    for name, style in (("baseline", UNDISTURBED), ("elastic", DISTURBED)):
        lines.append(losses.draw_line(runs[name]["losses"], style))
        lines.append(ranks.draw_line(list_rank_corners(runs[name], steps), style))
    ticks = [tick for tick in list_ticks(steps) if tick <= steps]
    lines += [f'<text x="{ranks.x(tick)}" y="324" text-anchor="middle">{tick:g}</text>' for tick in ticks]
    lines.append(f'<text x="{(LEFT + RIGHT) // 2}" y="342" text-anchor="middle">{words["step"]}</text>')
    return "\n".join([*lines, *draw_legend(runs, words), "</svg>\n"])
