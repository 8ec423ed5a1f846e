"""The verdict on a draw: its runs agree, Muster refuses it by name, or something is wrong."""

import re
from dataclasses import dataclass

from tests.elastic.generated.drawing import draw_kill, draw_script
from tests.elastic.generated.jobs import run_killed, run_undisturbed
from tests.elastic.generated.outputs import PRINTED, TOLERANCE, drop_repeats, list_differences, parse_arrays
from tests.elastic.generated.plain import PlainFailed, run_plain
from workers.common.messages.reason import Reason, error_code
from workers.local import LocalFailed

FINAL_WEIGHTS = "final_worker_0.ckpt"
SCRIPT_LINE = re.compile(r"train\.py, line \d+")


@dataclass(frozen=True)
class Verdict:
    seed: int
    outcome: str
    """'agreed', 'refused', 'rerun' or 'wrong'."""
    kind: str
    """What the job agreed with, the code of the refusal, or what is wrong."""
    details: str = ""

    def describe(self):
        script = draw_script(self.seed)
        return f"{script.render()}\n{draw_kill(script)}\nseed {self.seed}: {self.outcome}, {self.kind}\n{self.details}"


def check_draw(seed, folder):
    script = draw_script(seed)
    try:
        differences, skips = compare_runs(script, folder)
    except LocalFailed as error:
        return judge_failure(script, error)
    except PlainFailed as error:
        return Verdict(seed, "wrong", "invalid script", str(error))
    if differences:
        return Verdict(seed, "wrong", "different results", "\n".join(differences))
    kind = "with plain MindSpore" if script.has_reference else "between elastic runs"
    return Verdict(seed, "agreed", f"{kind}, conformance check skipped" if skips else kind, "\n".join(skips))


def judge_failure(script, error):
    """A refusal has a code and a line. An exception of the script has both too, but is no refusal."""
    reason = Reason.from_error(error)
    code = error_code(reason.parts)
    summary = reason.partition("\nTraceback")[0]
    if code in ("", "elastic_raised") or not SCRIPT_LINE.search(summary):
        return Verdict(script.seed, "wrong", f"failure {code}".strip(), str(reason))
    if not script.may_be_refused:
        return Verdict(script.seed, "wrong", f"false refusal {code}", summary)
    return Verdict(script.seed, "refused", code, summary.partition("\n")[0])


def compare_runs(script, folder):
    """Return the differences of the first two runs that have any, and why conformance checks were skipped."""
    job = run_undisturbed(script, folder / "undisturbed")
    if script.has_reference and (differences := compare_with_plain(job, run_plain(script, folder / "plain"))):
        return [f"one rank against plain MindSpore: {each}" for each in differences], []
    kill = draw_kill(script)
    step = kill.find_step(job.result.steps)
    killed = run_killed(script, folder / "killed", kill, step)
    differences = [f"a kill at step {step} against one rank: {each}" for each in compare_jobs(killed, job)]
    checks = *job.result.conformance, *killed.result.conformance
    return differences, [check.text for check in checks if check.outcome != "passed"]


def compare_with_plain(job, plain):
    """The job's own weights must be those that the plain script saves."""
    names = {entry.label.split()[0] for entry in plain[FINAL_WEIGHTS]}
    weights = parse_arrays({name: array.ravel() for name, array in job.weights.items() if name in names})
    expected = plain | {"weights": plain[FINAL_WEIGHTS]}
    return list_differences(job.outputs | {"weights": weights}, expected, TOLERANCE)


def compare_jobs(killed, undisturbed):
    """Steps that run again print their lines again, but must not repeat them in a file."""
    found = killed.outputs | {PRINTED: drop_repeats(killed.outputs[PRINTED])}
    differences = list_differences(found, undisturbed.outputs, tolerance=0)
    if killed.result.weights_sha256 != undisturbed.result.weights_sha256:
        differences.insert(
            0, f"another weights_sha256, after {killed.result.steps} and {undisturbed.result.steps} steps"
        )
    return differences
