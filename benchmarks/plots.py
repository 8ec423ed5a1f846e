"""Bar charts of the recorded results, as SVG text that depends on nothing but the records."""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from html import escape

from benchmarks.report import Json, format_cell

WIDTH = 720
LEFT = 340
RIGHT = 670
TOP = 38
ROW = 20
"""The image's width, the edges of the plot area and the height of a row, in pixels."""
BLUE = "#3b75af"
ORANGE = "#d9822b"
PLOTTED_COMPARISONS = ("SmolLM2", "MLP", "GPT", "Script")


@dataclass(frozen=True, slots=True)
class Bar:
    """A value, with the ends of its whisker if it has one."""

    label: str
    value: float
    whisker: tuple[float, float] | None = None
    color: str = BLUE

    @property
    def end(self) -> float:
        """The highest value that is drawn."""
        return max(self.value, *(self.whisker or (0.0,)), 0.0)


def list_ticks(highest: float) -> list[float]:
    """Return at most seven round values that cover zero to `highest`."""
    power = 10 ** math.floor(math.log10(highest / 6))
    step = next(factor * power for factor in (1, 2, 5, 10) if 6 * factor * power >= highest)
    return [index * step for index in range(math.ceil(highest / step) + 1)]


def draw_bar(bar: Bar, top: int, scale: float) -> Iterator[str]:
    """Yield the elements of one row."""
    yield f'<text x="{LEFT - 8}" y="{top + 14}" text-anchor="end">{escape(bar.label)}</text>'
    yield f'<rect x="{LEFT}" y="{top + 3}" width="{scale * max(0, bar.value):.1f}" height="14" fill="{bar.color}"/>'
    if bar.whisker:
        low, high = (f"{LEFT + scale * max(0, end):.1f}" for end in bar.whisker)
        yield f'<path d="M{low} {top + 6}v8m0 -4H{high}m0 -4v8" stroke="#222" fill="none"/>'
    halo = 'stroke="#fff" stroke-width="4" paint-order="stroke"'
    yield f'<text x="{LEFT + scale * bar.end + 5:.1f}" y="{top + 14}" {halo}>{format_cell(bar.value)}</text>'


def draw_chart(title: str, bars: Sequence[Bar], reference: float = 0.0) -> str:
    """Return a horizontal bar chart, with a dark line at `reference`."""
    ticks = list_ticks(max(reference, *(bar.end for bar in bars)))
    bottom = TOP + ROW * len(bars)
    scale = (RIGHT - LEFT) / ticks[-1]
    size = f'width="{WIDTH}" height="{bottom + 28}"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} viewBox="0 0 {WIDTH} {bottom + 28}"'
        ' font-family="Helvetica, Arial, sans-serif" font-size="12" fill="#222">',
        f'<rect {size} fill="#fff"/>',
        f'<text x="{WIDTH // 2}" y="22" text-anchor="middle" font-size="14" font-weight="bold">{escape(title)}</text>',
    ]
    for tick in ticks:
        lines.append(f'<path d="M{LEFT + scale * tick:.1f} {TOP}V{bottom}" stroke="#e4e4e4"/>')
        lines.append(f'<text x="{LEFT + scale * tick:.1f}" y="{bottom + 16}" text-anchor="middle">{tick:g}</text>')
    lines.append(f'<path d="M{LEFT + scale * reference:.1f} {TOP}V{bottom}" stroke="#999"/>')
    lines += [line for index, bar in enumerate(bars) for line in draw_bar(bar, TOP + ROW * index, scale)]
    return "\n".join([*lines, "</svg>\n"])


def create_ratio_bar(comparison: Json) -> Bar:
    """Return Muster's cost relative to the strongest peer's median, with the range of Muster's runs."""
    peer = min(comparison["peers"].values())
    runs = comparison.get("runs", {}).get("Muster", ())
    ratio = comparison["muster"] / peer
    whisker = (min(runs) / peer, max(runs) / peer) if len(runs) > 1 else None
    return Bar(comparison["measurement"], ratio, whisker, ORANGE if ratio > 1 else BLUE)


def create_stall_bar(row: dict[str, str]) -> Bar:
    """Return the stall of a rescale, with its range if it was repeated."""
    whisker = (float(row["min"]), float(row["max"])) if int(row["runs"]) > 1 else None
    return Bar(f"{row['job']}: {row['change']}", float(row["stall, s"]), whisker)


def list_rows(result: Json) -> list[dict[str, str]]:
    """Return the cells of each row by column."""
    return [dict(zip(result["columns"], row, strict=True)) for row in result["rows"]]


def render_plots(results: dict[str, Json], comparisons: Iterable[Json]) -> dict[str, str]:
    """Return the plots of the performance page by name."""
    ratios = [create_ratio_bar(each) for each in comparisons if each["measurement"].startswith(PLOTTED_COMPARISONS)]
    delays = [
        Bar(row["job"], delay := float(row["added delay, s"]), (delay, float(row["p95"])))
        for row in list_rows(results["recovery"])
    ]
    stalls = [create_stall_bar(row) for row in list_rows(results["rescale"])]
    return {
        "peers": draw_chart("Muster's time or memory relative to the strongest peer (lower is better)", ratios, 1),
        "recovery": draw_chart("Delay added by a killed rank, in seconds (median, and p95 or maximum)", delays),
        "rescale": draw_chart("Training stall per rescale or layout change, in seconds", stalls),
    }
