"""Rendering and parsing of the compatibility matrix in docs/reference/mindspore.md."""

import re
from collections.abc import Mapping
from importlib.metadata import version

from benchmarks.support.verdict import Kind, Verdict
from service.settings import ROOT

PAGE = ROOT / "docs" / "reference" / "mindspore.md"
HEAD = """# What of MindSpore trains with Muster

Made by `python -m benchmarks.support` with MindSpore {version} on a CPU, from all public names of `mindspore.nn` and
`mindspore.dataset`.

- **Works**: three steps give the weights of plain MindSpore, and one, two and three ranks give equal bits. Of a dataset
  or a transform: each sample comes once, as plain MindSpore gives it, whichever rank reads it; what is *random* varies
  between samples and epochs.
- **Refused**: Muster says so before the training, in these words.
- **MindSpore cannot**: it fails alike without Muster.
"""
TITLES = {
    "layers": "Layers", "losses": "Losses", "optimizers": "Optimizers", "schedules": "Learning rates and decays",
    "programs": "Ways to write a program", "sources": "Datasets", "operations": "Operations of a dataset",
    "vision": "mindspore.dataset.vision", "transforms": "mindspore.dataset.transforms",
    "text": "mindspore.dataset.text", "audio": "mindspore.dataset.audio",
}  # fmt: skip
WORKS = {"Works": "", "Works, and is random": "random"}
KINDS: dict[Kind, str] = {
    "wrong": "**wrong**", "noted": "works, with a note", "refused": "refused", "cannot": "MindSpore cannot"
}  # fmt: skip


def compose(found: Mapping[str, Mapping[str, Verdict]]) -> str:
    """Render the verdicts as Markdown."""
    parts = [HEAD.format(version=version("mindspore"))]
    for section, verdicts in found.items():
        parts.append(f"## {TITLES[section]}\n")
        parts += [f"{title}: {_names(verdicts, 'works', words)}\n" for title, words in WORKS.items()
                  if _names(verdicts, "works", words)]  # fmt: skip
        others = [each for kind in KINDS for each in verdicts.values() if each.kind == kind]
        if others:
            lines = [f"| `{each.name}` | {KINDS[each.kind]} | {each.words} |" for each in others]
            parts.append("\n".join(["| name | | words |", "|---|---|---|", *lines]) + "\n")
        reasons = dict.fromkeys(each.words for each in verdicts.values() if each.kind == "untried")
        parts += [f"Not tried, {reason}: {_names(verdicts, 'untried', reason)}\n" for reason in reasons]
    return "\n".join(parts)


def _names(verdicts: Mapping[str, Verdict], kind: Kind, words: str) -> str:
    return " · ".join(f"`{each.name}`" for each in verdicts.values() if (each.kind, each.words) == (kind, words))


def read(page: str) -> dict[str, dict[str, Verdict]]:
    """Parse the page into verdicts, by section and name."""
    sections = {title: section for section, title in TITLES.items()}
    kinds = {shown: kind for kind, shown in KINDS.items()}
    said: dict[str, dict[str, Verdict]] = {section: {} for section in TITLES}
    here = said["layers"]
    for line in page.splitlines():
        start, _, rest = line.partition(": `")
        names = re.findall(r"`([^`]+)`", "`" + rest)
        if line.startswith("## "):
            here = said[sections[line[3:]]]
        elif start in WORKS:
            here |= {name: Verdict(name, "works", WORKS[start]) for name in names}
        elif start.startswith("Not tried, "):
            here |= {name: Verdict(name, "untried", start.removeprefix("Not tried, ")) for name in names}
        elif match := re.fullmatch(r"\| `([^`]+)` \| ([^|]+) \| (.*) \|", line):
            here[match[1]] = Verdict(match[1], kinds[match[2]], match[3])
    return said
