"""Metric export of a job that is deleted before the export completes."""

from unittest.mock import Mock

from service.control.state.job import Phase
from service.store.tracking import Tracked, TrackStore
from service.tracking.tracker import MetricWriter, Tracker
from tests.support.builders import NOW


def test_the_writer_of_a_deleted_job_is_closed():
    store = Mock(TrackStore)
    writer = Mock(MetricWriter)
    store.open.return_value = [Tracked("j1", "job", NOW, Phase.RUNNING, ["tensorboard"], {}, {}, None)]
    store.newest.return_value = -1
    tracker = Tracker(store, lambda *_: writer, lambda: NOW)
    tracker.run_once()
    tracker.run_once()
    writer.close.assert_not_called()
    store.open.return_value = []
    tracker.run_once()
    writer.close.assert_called_once()
    assert tracker.copies == {}
