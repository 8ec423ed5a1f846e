"""Rehearsal of a large job: 1,024 ranks, the 19,000 tensors of Qwen3-30B-A3B, and 500,000 steps.

No single machine can run that job, so each level keeps some of its dimensions and simulates the rest. All levels run
Muster's own code on real contents.
"""

import sys
from collections.abc import Callable

from benchmarks.report import Report, create_parser

LEVELS: dict[str, Callable[[Report], None]] = {}


def main() -> int:
    """Run the selected levels."""
    parser = create_parser(__doc__)
    parser.add_argument("--only", choices=LEVELS, nargs="+", help="run only these levels")
    options = parser.parse_args()
    report = Report("rehearsal", ("level", "measurement", "result"))
    for level in options.only or LEVELS:
        LEVELS[level](report)
    return report.end(options.check)


if __name__ == "__main__":
    sys.exit(main())
