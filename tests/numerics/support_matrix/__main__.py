"""Generator of the compatibility matrix for MindSpore's layers, losses, optimizers and datasets.

Runs all or the named sections and updates docs/reference/mindspore.md after each. Cases that the page lists as failing
in plain MindSpore are skipped unless `--again` is given.
"""

# ruff: noqa: T201 - this is a command

import argparse
import gc
import os
import sys
import tempfile
import time
from collections.abc import Sequence

from tests.numerics.support_matrix.page import PAGE, TITLES, compose, read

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
    from workers.compute.internals.transforms import seed_transforms
    from workers.data.seeding import install_seeding

    install_seeding()
    seed_transforms()
    choose_device(1)
    os.chdir(tempfile.mkdtemp())  # MindSpore writes files to the working directory


def sample() -> int:
    """Rerun the sample cases and return how many differ from the published matrix."""
    from tests.numerics.support_matrix.sections import SECTIONS

    page = read(PAGE.read_text())
    mismatches = 0
    for section, names in SAMPLE.items():
        for case_result in SECTIONS[section].find({}, names):
            published = page[section].get(case_result.name)
            if published != case_result:
                print(f"{section}: {case_result}; the page says {published}")
                mismatches += 1
    return mismatches


def write(sections: Sequence[str], cases: Sequence[str], again: bool) -> None:
    """Run the given sections, or only `cases` within them, and update the page."""
    from tests.numerics.support_matrix.sections import SECTIONS

    for section in sections:
        started = time.monotonic()
        page = read(PAGE.read_text() if PAGE.exists() else "")
        known = {} if again else page[section]
        page[section] = page[section] if cases else {}
        for case_result in SECTIONS[section].find(known, cases):
            page[section][case_result.name] = case_result
            print(f"{section}: {case_result.name}: {case_result.kind} {case_result.message}", flush=True)
        PAGE.write_text(compose(page))
        print(f"{section}: {len(page[section])} in {time.monotonic() - started:.0f} s", flush=True)


def main() -> int:
    """Run the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sections", nargs="*", metavar="SECTION", help=f"any of {', '.join(TITLES)}")
    parser.add_argument("--case", action="append", default=[], help="run only this case (repeatable)")
    parser.add_argument("--again", action="store_true", help="also rerun the cases that fail in plain MindSpore")
    parser.add_argument(
        "--sample", action="store_true", help="rerun a few cases and report any that differ from the published matrix"
    )
    arguments = parser.parse_args()
    prepare()
    gc.freeze()  # speeds up the collection that MindSpore runs before each compilation
    if arguments.sample:
        return min(sample(), 1)
    write(arguments.sections or list(TITLES), arguments.case, arguments.again)
    return 0


if __name__ == "__main__":
    sys.exit(main())
