"""The scoreboard, which measures Muster beside its strongest peer or its last release. Run it on an idle machine.

The exit code is 1 after a wrong result, a crash or a regression. A missed goal fails nothing. A run of all rows against
the last release replaces benchmarks/scoreboard.json, and regenerates the published tables. With --record, a run of some
rows replaces those.
"""

import argparse
import io
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import closing

from benchmarks import publish
from benchmarks.origin import describe_origin, format_origin, run_git
from benchmarks.report import format_cell, format_runs
from benchmarks.scoreboard.cells import format_cells, format_goal
from benchmarks.scoreboard.model import Result, Row
from benchmarks.scoreboard.record import Record, load_record, save_record
from benchmarks.scoreboard.rows import ROWS
from benchmarks.scoreboard.runner import run_measurement
from benchmarks.scoreboard.verdict import judge_row
from benchmarks.service import LAST_RELEASE, RELEASES, handle_interrupts
from tests.migrations.releases import RELEASE_0_4

PACKAGE = "benchmarks.scoreboard"


def parse_options(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse the command line, and resolve the release to its commit. Exit with code 2 for an unknown row or release."""
    parser = argparse.ArgumentParser("python -m benchmarks", description=__doc__)
    parser.add_argument("rows", nargs="*", metavar="ROW", help="measure only these rows")
    parser.add_argument("--record", action="store_true", help="replace these rows in the record and the tables")
    parser.add_argument("--list", action="store_true", help="list the rows with their goals and regression limits")
    choices = f"{', '.join(RELEASES)} or a later Git revision"
    parser.add_argument("--release", default=LAST_RELEASE, help=f"compare with {choices} (default: %(default)s)")
    options = parser.parse_intermixed_args(arguments)
    if unknown := [name for name in options.rows if name not in ROWS]:
        parser.error(f"unknown row {', '.join(map(repr, unknown))}; choose from {', '.join(ROWS)}")
    if options.record and (why := find_record_obstacle(options.release)):
        parser.error(why)
    if not options.list:
        revision = RELEASES.get(options.release, options.release)
        try:
            options.commit = run_git("rev-parse", "--short=8", "--verify", f"{revision}^{{commit}}")
            # The services of some earlier revisions let Ray probe cloud metadata addresses.
            run_git("merge-base", "--is-ancestor", RELEASE_0_4, options.commit)
        except FileNotFoundError:
            parser.error("git was not found; install it with `apt-get install git`")
        except subprocess.CalledProcessError:
            remedy = f"run the scoreboard in a Git clone that is not shallow, and compare with {choices}"
            parser.error(f"--release {options.release!r} is not in the Git history since 0.4.0; {remedy}")
    return options


def find_record_obstacle(release: str) -> str:
    """Return why this run's rows cannot join the record, or "". The READMEs name one CPU for all rows."""
    if release != LAST_RELEASE:
        return f"--record needs the release {LAST_RELEASE}, not {release!r}"
    recorded, present = ((origin.cpu, origin.cores) for origin in (load_record().origin, describe_origin()))
    return "" if recorded == present else f"--record needs the record's CPU and cores {recorded}; run all rows instead"


def describe_row(row: Row) -> str:
    """Describe a row's declaration in one line."""
    noise = f" {'-' if row.is_higher_better else '+'} {row.noise:g} {row.unit}" if row.noise else ""
    return f"{row.name:22} {row.title} (goal {format_goal(row)}, limit {row.limit.factor:g}×{noise})"


def describe_result(result: Result) -> str:
    """Describe a row's figures and status in one line."""
    row = ROWS[result.row]
    cells = format_cells(row, result)
    status = ": ".join(filter(None, [cells.status, judge_row(row, result).reason]))
    return f"{row.name:22} {cells.muster:26} {cells.reference:42} {cells.ratio:>6}  goal {cells.goal:9} {status}"


def list_details(result: Result) -> list[str]:
    """Describe a result's further figures, and all of its references if it has several."""
    lines = [f"{name}: {format_cell(value)}" for name, value in result.details.items()]
    if len(result.references) > 1:
        lines += [f"{name}: {format_runs(runs)}" for name, runs in result.references.items() if runs]
    return lines


def measure_rows(rows: Sequence[Row], release: str, commit: str) -> Record:
    """Run each measurement of the rows once, and print the results as they arrive."""
    origin = describe_origin()
    print(format_origin(origin), flush=True)
    results = dict[str, Result]()
    durations = dict[str, float]()
    for measurement in dict.fromkeys(row.measurement for row in rows):
        start = time.monotonic()
        names = [row.name for row in rows if row.measurement == measurement]
        with closing(run_measurement(f"{PACKAGE}.{measurement}", names, release, commit)) as arriving:
            for result in arriving:
                results[result.row] = result
                print(describe_result(result), *list_details(result), sep="\n    ", flush=True)
        durations[measurement] = round(time.monotonic() - start, 1)
        print(f"    measurement {measurement} took {durations[measurement]:.0f} s", flush=True)
    return Record(origin, round(sum(durations.values()), 1), durations, {row.name: results[row.name] for row in rows})


def main(arguments: Sequence[str]) -> int:
    """Run the scoreboard, and return the exit code."""
    options = parse_options(arguments)
    rows = [row for name, row in ROWS.items() if name in (options.rows or ROWS)]
    if options.list:
        print(*map(describe_row, rows), sep="\n")
        return 0
    with handle_interrupts(signal.default_int_handler):
        record = measure_rows(rows, f"Muster {options.release}", options.commit)
    failed = [row.name for row in rows if judge_row(row, record.results[row.name]).is_failure]
    print("\nScoreboard", *map(describe_result, record.results.values()), sep="\n")
    print(f"The run took {record.seconds / 60:.1f} minutes. Failed rows: {', '.join(failed) or 'none'}.")
    if options.record and options.rows:
        record = load_record().update(record)
    if options.record or (not options.rows and options.release == LAST_RELEASE):
        save_record(record)
        publish.write_files(publish.render_pages(record))
    return int(bool(failed))


if __name__ == "__main__":
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit("The run was interrupted, and nothing was recorded.")
