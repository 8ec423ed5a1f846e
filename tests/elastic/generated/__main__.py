"""Checks a range of draws: `python -m tests.elastic.generated --first 0 --draws 200 --results FILE`.

It appends each verdict to the file and skips the seeds that the file has, so an interrupted run continues. With
`--own-loops`, a seed draws a script with its own training loop instead of an elastic script.
"""

import argparse
import json
import shutil
import sys
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import asdict
from pathlib import Path

from tests.elastic.generated import checking
from tests.elastic.generated.loops import checking as loop_checking


def parse_options():
    parser = argparse.ArgumentParser(prog="python -m tests.elastic.generated", description=__doc__)
    parser.add_argument("--own-loops", action="store_true", help="draw own training loops, and check their recovery")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--draws", type=int, default=1, help="the number of consecutive seeds")
    parser.add_argument("--having", nargs="+", default=[], metavar="IDIOM", help="only scripts with all these idioms")
    parser.add_argument("--results", type=Path, help="a JSON Lines file of verdicts")
    parser.add_argument("--parallel", type=int, default=1, help="the number of concurrent draws")
    parser.add_argument("--show", action="store_true", help="print the scripts instead of running them")
    return parser.parse_args()


def read_verdicts(path):
    lines = path.read_text().splitlines() if path and path.exists() else []
    return {verdict.seed: verdict for verdict in (checking.Verdict(**json.loads(line)) for line in lines)}


def run_draw(check_draw, seed):
    """Check a draw, and keep the folders of its runs if it is wrong."""
    folder = Path(tempfile.mkdtemp(prefix=f"draw-{seed}-"))
    verdict = check_draw(seed, folder)
    if verdict.outcome == "wrong":
        sys.stdout.write(f"{verdict.describe()}\nThe runs are in {folder}\n")
    else:
        sys.stdout.write(f"seed {seed}: {verdict.outcome}, {verdict.kind}\n")
        shutil.rmtree(folder)
    sys.stdout.flush()
    return verdict


def run_draws(check_draw, seeds, parallel):
    pool = ThreadPoolExecutor(parallel)
    try:
        for future in as_completed([pool.submit(run_draw, check_draw, seed) for seed in seeds]):
            yield future.result()
    finally:
        pool.shutdown(cancel_futures=True)


def format_counts(verdicts):
    for outcome in ("agreed", "refused", "rerun", "wrong"):
        chosen = [verdict for verdict in verdicts if verdict.outcome == outcome]
        yield f"{outcome}: {len(chosen)}\n"
        for kind, count in Counter(verdict.kind for verdict in chosen).most_common():
            seeds = [verdict.seed for verdict in chosen if verdict.kind == kind]
            yield f"  {kind}: {count}{'' if outcome == 'agreed' else f', seeds {seeds}'}\n"


def main():
    options = parse_options()
    family = loop_checking if options.own_loops else checking
    scripts = map(family.draw_script, range(options.first, options.first + options.draws))
    seeds = [script.seed for script in scripts if all(map(script.has, options.having))]
    if options.show:
        sys.stdout.writelines(family.draw_script(seed).render() for seed in seeds)
        return 0
    verdicts = read_verdicts(options.results)
    for verdict in run_draws(family.check_draw, [seed for seed in seeds if seed not in verdicts], options.parallel):
        verdicts[verdict.seed] = verdict
        if options.results:
            with options.results.open("a") as file:
                file.write(json.dumps(asdict(verdict)) + "\n")
    sys.stdout.writelines(format_counts([verdicts[seed] for seed in seeds]))
    return int(any(verdicts[seed].outcome == "wrong" for seed in seeds))


if __name__ == "__main__":
    sys.exit(main())
