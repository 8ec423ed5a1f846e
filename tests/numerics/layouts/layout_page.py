"""Extraction of the example program and job spec from docs/guides/parallelism.md."""

import re
from pathlib import Path

from service.settings import ROOT


def save(folder: Path, *, is_even: bool = False) -> Path:
    """Save the example in graph mode, whose layouts no other test program covers.

    `is_even` uses only full batches, because a partial last batch doubles each rank's compilation time.
    """
    page = (ROOT / "docs" / "guides" / "parallelism.md").read_text().replace("execution: blocks\n", "")
    example = page.partition("\n## Example\n")[2].partition("\n## ")[0]
    for name, kind in (("program.py", "python"), ("job.yaml", "yaml")):
        [block] = re.findall(rf"```{kind}\n(.*?)```", example, re.DOTALL)
        block = re.sub(r"digits\.(data|target)\b", r"digits.\1[:1792]", block) if is_even else block
        (folder / name).write_text(block)
    return folder
