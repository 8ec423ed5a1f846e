"""Timers and failure backoff of the reconciler's work queue."""

from datetime import timedelta

from service.controller.work_queue import WorkQueue
from tests.support.builders import NOW, at

ROUND = timedelta(seconds=0.01)
LONG = timedelta(seconds=99)


def test_job_is_due_immediately_and_at_its_timer() -> None:
    queue = WorkQueue()
    queue.add_now("a")
    queue.add_at("a", at(5), None)
    assert queue.wait(NOW, ROUND, LONG) == timedelta(0)
    assert [queue.take_due(NOW), queue.take_due(NOW), queue.take_due(at(5))] == [{"a"}, set(), {"a"}]
    assert queue.wait(at(2), ROUND, LONG) == timedelta(seconds=3)


def test_longest_waiting_resync_comes_first() -> None:
    queue = WorkQueue()
    for job, seconds in (("a", 3), ("b", 1), ("c", 9)):
        queue.add_at(job, None, at(seconds))
    assert queue.due_resyncs(at(4)) == ["b", "a"]
    assert queue.wait(at(4), ROUND, LONG) == ROUND, "news shall come in between"


def test_failing_job_backs_off_exponentially_and_reports_once() -> None:
    queue = WorkQueue()
    assert [queue.back_off("a", "full disk", NOW), queue.back_off("a", "full disk", at(1))] == [True, False]
    assert [queue.is_in_backoff("a", at(seconds)) for seconds in (2.9, 3)] == [True, False]
    queue.recover("a")
    assert queue.back_off("a", "full disk", at(9))


def test_backward_clock_jump_requeues_all_jobs() -> None:
    queue = WorkQueue()
    queue.add_at("a", at(3600), None)
    queue.back_off("b", "why", at(3600))
    queue.reset(["a", "b"])
    assert queue.take_due(NOW) == {"a", "b"}
    assert not queue.is_in_backoff("b", NOW)
