"""Timers and failure backoff of the reconciler's work queue."""

from datetime import timedelta

from service.controller.work_queue import WorkQueue
from tests.builders import NOW, at

ROUND, LONG = timedelta(seconds=0.01), timedelta(seconds=99)


def test_a_job_is_due_once_now_and_again_at_its_moment() -> None:
    queue = WorkQueue()
    queue.add_now("a")
    queue.add_at("a", at(5), None)
    assert queue.wait(NOW, ROUND, LONG) == timedelta(0)
    assert [queue.take_due(NOW), queue.take_due(NOW), queue.take_due(at(5))] == [{"a"}, set(), {"a"}]
    assert queue.wait(at(2), ROUND, LONG) == timedelta(seconds=3)


def test_who_waited_longest_for_its_round_comes_first() -> None:
    queue = WorkQueue()
    for job, seconds in (("a", 3), ("b", 1), ("c", 9)):
        queue.add_at(job, None, at(seconds))
    assert queue.due_rounds(at(4)) == ["b", "a"]
    assert queue.wait(at(4), ROUND, LONG) == ROUND, "news shall come in between"


def test_a_job_whose_visits_fail_rests_ever_longer_and_says_why_once() -> None:
    queue = WorkQueue()
    assert [queue.back_off("a", "full disk", NOW), queue.back_off("a", "full disk", at(1))] == [True, False]
    assert [queue.rests("a", at(seconds)) for seconds in (2.9, 3)] == [True, False]
    queue.recover("a")
    assert queue.back_off("a", "full disk", at(9))


def test_a_clock_that_was_set_back_leaves_nobody_waiting() -> None:
    queue = WorkQueue()
    queue.add_at("a", at(3600), None)
    queue.back_off("b", "why", at(3600))
    queue.reset(["a", "b"])
    assert queue.take_due(NOW) == {"a", "b"}
    assert not queue.rests("b", NOW)
