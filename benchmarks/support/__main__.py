"""Generator of the compatibility matrix for MindSpore's layers, losses, optimizers and datasets.

Runs all or the named sections and updates docs/reference/mindspore.md after each. Cases that the page lists as failing
in plain MindSpore are skipped unless `--again` is given.
"""

import argparse
import gc
import os
import sys
import tempfile
import time
from collections.abc import Sequence

from benchmarks.support.page import PAGE, TITLES, compose, read

SAMPLE = {
    "layers": ("Dense", "BatchNorm2d", "Dropout", "ZeroPad2d"),
    "losses": ("SoftmaxCrossEntropyWithLogits",),
    "optimizers": ("Momentum, loss_scale",),
    "programs": ("returns a loss for each sample", "a loss with weights"),
    "operations": ("map()", "filter()"),
    "vision": ("RandomHorizontalFlip", "Resize"),
    "transforms": ("RandomOrder",),
}
"""The cases that `--sample` reruns to detect an outdated page."""


def prepare() -> None:
    """Initialize this process like a rank."""
    os.environ.setdefault("GLOG_v", "4")
    from workers.compute.device.runtime import choose_device
    from workers.data.seeding import install_seeding

    install_seeding()
    choose_device(1)
    os.chdir(tempfile.mkdtemp())  # MindSpore writes files to the working directory


def sample() -> int:
    """Rerun the sample cases and return how many disagree with the page."""
    from benchmarks.support.sections import SECTIONS

    page, wrong = read(PAGE.read_text()), 0
    for section, names in SAMPLE.items():
        for found in SECTIONS[section].find({}, names):
            told = page[section].get(found.name)
            if told != found:
                print(f"{section}: {found}; the page says {told}")
                wrong += 1
    return wrong


def write(sections: Sequence[str], cases: Sequence[str], again: bool) -> None:
    """Run the given sections, or only `cases` within them, and update the page."""
    from benchmarks.support.sections import SECTIONS

    for section in sections:
        began = time.monotonic()
        page = read(PAGE.read_text() if PAGE.exists() else "")
        known = {} if again else page[section]
        page[section] = page[section] if cases else {}
        for found in SECTIONS[section].find(known, cases):
            page[section][found.name] = found
            print(f"{section}: {found.name}: {found.kind} {found.words}", flush=True)
        PAGE.write_text(compose(page))
        print(f"{section}: {len(page[section])} in {time.monotonic() - began:.0f} s", flush=True)


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sections", nargs="*", metavar="SECTION", help=f"of {', '.join(TITLES)}")
    parser.add_argument("--case", action="append", default=[], help="only this case; may be given several times")
    parser.add_argument("--again", action="store_true", help="try what MindSpore could not do, too")
    parser.add_argument("--sample", action="store_true", help="try a few cases, and say where the page is not true")
    chosen = parser.parse_args()
    prepare()
    gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
    if chosen.sample:
        return min(sample(), 1)
    write(chosen.sections or list(TITLES), chosen.case, chosen.again)
    return 0


if __name__ == "__main__":
    sys.exit(main())
