"""Where a job continues, by its checkpoints and by the decisions that its ranks have reported."""

import pytest

from service.control.state.continuation import LatestCheckpoint, ResumeDecision, RunStart, Source, find_continuation
from tests.support.builders import at, job
from tests.support.messages import has_code
from tests.unit.service.control.test_scripts import script
from workers.common.messages.compact import compact, expand
from workers.common.messages.reason import Reason, kind_of, kinds_in
from workers.common.spec.model import Ranks

SAVED = LatestCheckpoint(40, at(10))


def decision(code, why, seconds):
    text = compact(f"heard_resume_{code}", why and compact(f"heard_resume_{why}", "x"))
    return ResumeDecision(code not in ("resumes", "proved", "unproved"), expand(text), at(seconds))


RESUMES = decision("resumes", "", 1)
DROPOUT = decision("reruns_call", "random_operator", 1)
SINK = decision("left_alone", "sink", 1)
OWN_LOOP = decision("left_alone", "own_loop", 20)
READS_OWN = decision("left_alone", "reads_own_output", 20)
REFUSED_AT_RESTART = [decision("resumes", "", 21), decision("rerunning", "file_lost", 20), RESUMES]


def with_own(base, code):
    own = Reason.of(code, rule="", folder="", suffixes="")
    return ResumeDecision(True, Reason.of("rerun_and_own", decision=base.text, own=own), base.recorded_at)


@pytest.mark.parametrize(
    ("checkpoint", "decisions", "from_steps", "expected"),
    [
        (SAVED, [RESUMES], [0], (Source.CHECKPOINT, 40, True, 40)),
        (None, [], [0], (Source.BEGINNING, 0, False, None)),
        (SAVED, [with_own(DROPOUT, "own_checkpoints_none")], [0], (Source.BEGINNING, 0, False, 40)),
        (SAVED, [DROPOUT], [0], (Source.BEGINNING, 0, None, 40)),
        (SAVED, [SINK], [0, 0], (Source.BEGINNING, 0, None, None)),  # the first run crashed before its first save
        (SAVED, [with_own(SINK, "own_checkpoints_ignored")], [0, 0], (Source.BEGINNING, 0, False, None)),
        (SAVED, [with_own(SINK, "own_checkpoint_loaded")], [0, 0], (Source.SCRIPT, None, True, None)),
        (SAVED, [with_own(SINK, "own_checkpoint_unchanged")], [0, 0], (Source.SCRIPT, None, False, None)),
        (SAVED, [READS_OWN, RESUMES], [30, 0], (Source.SCRIPT, None, True, None)),
        (None, [with_own(OWN_LOOP, "own_checkpoints_none")], [30, 0], (Source.SCRIPT, None, True, None)),
        (None, [OWN_LOOP], [9, 9], (Source.BEGINNING, 0, None, None)),  # it prints every tenth step
        (None, [with_own(OWN_LOOP, "own_checkpoints_none")], [7, 3], (Source.BEGINNING, 0, None, None)),  # tqdm
        (None, [with_own(OWN_LOOP, "own_checkpoints_none")], [30, 30, 0], (Source.SCRIPT, None, True, None)),
        (SAVED, [OWN_LOOP, RESUMES], [0], (Source.CHECKPOINT, 40, True, 40)),  # it still loads its data
        (SAVED, [decision("rerunning", "refuted", 20), RESUMES], [40, 0], (Source.BEGINNING, 0, None, None)),
        (SAVED, [decision("proved", "", 5), DROPOUT], [0], (Source.BEGINNING, 0, None, 40)),
        (SAVED, [decision("unproved", "unseeded", 20), RESUMES], [0], (Source.CHECKPOINT, 40, True, 40)),
        (SAVED, REFUSED_AT_RESTART, [0], (Source.BEGINNING, 0, None, None)),
        (LatestCheckpoint(5, at(22)), REFUSED_AT_RESTART, [0, 0], (Source.CHECKPOINT, 5, True, 5)),
    ],
)
def test_a_script_continues_as_its_ranks_have_decided(checkpoint, decisions, from_steps, expected):
    found = find_continuation(script(), 45, checkpoint, decisions, [RunStart(step, 1) for step in from_steps])
    assert (found.source, found.step, found.keeps_progress, found.clone_step) == expected
    assert ("continues_from_checkpoint" in kinds_in(found.describe())) == (found.source is Source.CHECKPOINT)


def test_the_longer_epoch_of_fewer_ranks_is_not_a_later_start():
    starts = [RunStart(468, 1), RunStart(116, 4)]  # the loop prints at the end of each epoch
    assert find_continuation(script(), 900, None, [OWN_LOOP], starts).source is Source.BEGINNING


@pytest.mark.parametrize(
    ("resume", "checkpoint", "decisions", "condition"),
    [
        ("auto", None, [], "unless_own_checkpoint"),  # it may save more often than Muster
        ("auto", None, [with_own(OWN_LOOP, "own_checkpoints_none")], "unless_own_checkpoint"),  # or as .npy files
        ("auto", SAVED, [RESUMES], "unless_script_differs"),
        ("muster", SAVED, [RESUMES], "unless_own_checkpoint"),
    ],
)
def test_the_answer_names_what_only_a_restart_shows(resume, checkpoint, decisions, condition):
    assert condition in kinds_in(find_continuation(script(resume=resume), 45, checkpoint, decisions).describe())


def test_a_rerun_names_the_lost_steps_its_cause_and_a_remedy():
    found = find_continuation(script(), 45, SAVED, [with_own(DROPOUT, "own_checkpoints_rule")])
    assert found.why == Reason.of("heard_resume_random_operator", name="x")
    assert has_code(found.describe_stop(), "loses_steps", first=1, last=45)
    assert {"heard_resume_random_operator", "remedy_elastic", "unless_own_checkpoint"} <= kinds_in(found.describe())


def test_a_requested_rerun_needs_no_decision():
    found = find_continuation(script(resume="script"), 45, SAVED)
    assert (found.source, kind_of(found.why)) == (Source.BEGINNING, "heard_resume_requested")


def test_the_decision_of_an_earlier_release_has_only_text():
    assert find_continuation(script(), 45, SAVED, [ResumeDecision(True, Reason("old"), at(1))]).why == "old"


def test_a_stop_loses_nothing_once_muster_can_resume_the_script():
    assert kind_of(find_continuation(script(), 45, None).describe_stop()) == "stop_undecided"
    assert not find_continuation(script(), 45, SAVED, [RESUMES]).describe_stop()


@pytest.mark.parametrize(
    ("resume", "decisions", "expected"),
    [
        ("auto", [], False),
        ("auto", [RESUMES], True),
        ("muster", [], True),
        ("muster", [SINK], False),
        ("muster", [OWN_LOOP], False),
        ("script", [], False),
    ],
)
def test_a_script_is_resumable_only_if_it_uses_the_checkpoint_of_a_stop(resume, decisions, expected):
    assert find_continuation(script(resume=resume), 45, None, decisions).is_resumable is expected


def test_a_program_continues_from_its_latest_checkpoint():
    spec = job().spec
    assert has_code(find_continuation(spec, 45, SAVED).describe(), "loses_steps", first=41, last=45)
    assert find_continuation(spec, 40, SAVED).describe() == Reason.of("continues_from_checkpoint", step=40)
    assert find_continuation(spec, 45, None).keeps_progress is False


@pytest.mark.parametrize(
    ("savers", "most", "resume", "warns"),
    [(1, 2, "auto", True), (1, 1, "auto", False), (2, 4, "auto", False), (1, 2, "muster", False)],
)
def test_growth_from_one_rank_may_rerun_a_script(savers, most, resume, warns):
    spec = script().model_copy(update={"ranks": Ranks(max=most), "resume": resume, "shards": None})
    found = find_continuation(spec, 40, LatestCheckpoint(40, at(10), savers), [RESUMES])
    custom_loop = ResumeDecision(False, Reason.of("heard_resume_custom_loop"), at(1))
    assert not find_continuation(spec, 40, LatestCheckpoint(40, at(10), savers), [custom_loop]).describe_stop()
    assert ["growth_may_rerun" in kinds_in(text) for text in (found.describe(), found.describe_stop())] == [warns] * 2


@pytest.mark.parametrize("resume", ["auto", "muster"])
@pytest.mark.parametrize(("least", "most"), [(2, 2), (1, 2), (2, 4)])
def test_only_the_same_job_and_rank_count_continue_an_own_loop(least, most, resume):
    ranks = Ranks(initial=2, min=least, max=most)
    spec = script().model_copy(update={"ranks": ranks, "resume": resume, "shards": None})
    saved = LatestCheckpoint(40, at(10), 2)
    code = "heard_resume_fast_forwards" if resume == "auto" else "heard_resume_fast_forwards_inexact"
    decisions = [ResumeDecision(False, Reason.of(code, why="x"), at(1))]
    trial = ResumeDecision(False, Reason.of("heard_resume_tried"), at(20))
    found = find_continuation(spec, 40, saved, [trial, *decisions])
    assert (found.step, found.is_resumable, found.clone_step) == (40, True, None)
    assert {"rescale_reruns" in kinds_in(text) for text in (found.describe(), found.describe_stop())} == {least < most}
    assert find_continuation(spec, 40, saved, [DROPOUT, *decisions]).clone_step is None
    assert find_continuation(spec, 40, saved, [RESUMES, *decisions]).clone_step == 40, "Model.train has taken over"


def test_an_own_loop_that_has_stopped_saving_continues_from_its_last_checkpoint():
    saves = ResumeDecision(False, Reason.of("heard_resume_fast_forwards"), at(1))
    ends = with_own(decision("last_checkpoint", "ranks_apart", 20), "own_checkpoints_none")
    found = find_continuation(script(), 90, SAVED, [ends, saves])
    assert (found.source, found.step, found.is_resumable) == (Source.CHECKPOINT, 40, False)
    assert {"loses_steps", "heard_resume_ranks_apart"} <= kinds_in(found.describe_stop())
    saves_again = ResumeDecision(False, saves.text, at(30))
    assert find_continuation(script(), 90, SAVED, [saves_again, ends, saves]).is_resumable


@pytest.mark.parametrize(("ranks", "warns"), [(Ranks(initial=2, min=2), False), (Ranks(initial=2, min=1), True)])
def test_mindformers_continues_from_its_latest_checkpoint_also_during_a_slow_startup(ranks, warns):
    limit = Reason.of("mindformers_rank_limit", setting="use_legacy_format: True", ranks=2)
    saved = Reason.of("mindformers_with_limit", decision=Reason.of("mindformers_saved", step=25), limit=limit)
    spec = script().model_copy(update={"ranks": ranks})
    found = find_continuation(spec, 30, None, [OWN_LOOP, ResumeDecision(False, saved, at(1))])
    assert has_code(found.describe(), "loses_steps", first=26, last=30)
    assert (found.is_resumable, found.clone_step) == (True, None)
    assert found.describe_stop() == (limit if warns else "")
