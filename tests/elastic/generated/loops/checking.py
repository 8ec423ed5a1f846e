"""The verdict on an own loop: it has resumed exactly, an idiom has justified a rerun, or something is wrong."""

from itertools import zip_longest

from tests.elastic.generated.checking import FINAL_WEIGHTS, Verdict
from tests.elastic.generated.loops.drawing import draw_kills, draw_script
from tests.elastic.generated.loops.runs import JobFailed, run_killed, run_reference
from tests.elastic.generated.plain import PlainFailed
from tests.elastic.generated.script import holds


class LoopVerdict(Verdict):
    def describe(self):
        script = draw_script(self.seed)
        return f"{script.render()}\n{draw_kills(script)}\nseed {self.seed}: {self.outcome}, {self.kind}\n{self.details}"


def check_draw(seed, folder):
    script = draw_script(seed)
    kills = draw_kills(script)
    try:
        plain = run_reference(script, folder / "plain")
        killed = run_killed(script, folder / "killed", kills.find_points(plain.points), kills.checkpoint_steps)
    except PlainFailed as error:
        return LoopVerdict(seed, "wrong", "invalid script", str(error))
    except JobFailed as error:
        return LoopVerdict(seed, "wrong", "failure", str(error))
    return judge_run(script, killed, plain)


def judge_run(script, killed, plain):
    if killed.reruns and not script.may_be_rerun:
        return LoopVerdict(script.seed, "wrong", "needless rerun", killed.reruns[0])
    if differences := (compare_rerun if killed.reruns else compare_resumed)(killed, plain):
        return LoopVerdict(script.seed, "wrong", "different results", "\n".join(differences))
    if killed.reruns:
        causes = [idiom.name for idiom in script.idioms if holds(idiom.reruns, script)]
        return LoopVerdict(script.seed, "rerun", ", ".join(causes), killed.reruns[0])
    return LoopVerdict(script.seed, "agreed", f"in {len(killed.lines)} attempts")


def compare_rerun(killed, plain):
    """A rerun appends to the logs of earlier attempts, so of its files only the weights must be equal."""
    weights = ([file for file in run.files if file[0] == FINAL_WEIGHTS] for run in (killed, plain))
    return [*compare_lines(killed.lines[-1], plain.lines[0]), *compare_files(*weights)]


def compare_resumed(killed, plain):
    """Each attempt must begin after the first step, at a line that is due, and continue as the plain run does."""
    [expected] = plain.lines
    printed = []
    for number, lines in enumerate(killed.lines[1:], 2):
        if expected[0] in lines:
            return [f"attempt {number} has repeated the first step without a RERUN event"]
    for lines in killed.lines:
        start = printed.index(lines[0]) if lines and lines[0] in printed else len(printed)
        printed[start:] = lines
        if differences := compare_lines(printed, expected[: len(printed)]):
            return differences
    return [*compare_lines(printed, expected), *compare_files(killed.files, plain.files)]


def compare_lines(found, expected):
    """Return the first difference, if there is one."""
    return [f"printed {own!r} instead of {other!r}" for own, other in zip_longest(found, expected) if own != other][:1]


def compare_files(found, expected):
    names, expected_names = ([name for name, _ in files] for files in (found, expected))
    if names != expected_names:
        return [f"the files are {names} instead of {expected_names}"]
    return [f"{own[0]} differs" for own, other in zip(found, expected, strict=True) if own != other]
