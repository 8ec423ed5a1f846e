"""Steps, epochs and losses of a script whose loop only draws tqdm bars."""

import io
from types import SimpleNamespace

import pytest
from tqdm import tqdm

from workers.common.storage.backends import open_storage
from workers.script.output_capture import OutputParser, capture_stream


def capture(folder, generation=1):
    """Return a rank's output stream, and the (step, zero-based epoch, loss) tuples that it reports."""
    reports = []
    printed = OutputParser()
    attempt = SimpleNamespace(
        work=SimpleNamespace(job="j"),
        plan=SimpleNamespace(members=[0], generation=generation),
        storage=open_storage(str(folder)),
        has_hooks=False,
        counts_steps=False,
        expects_steps=False,
        enter=lambda step: None,
        announce_own_loop=lambda: None,
        report_step=lambda step, epoch, metrics: reports.append((step, epoch, metrics["loss"])),
    )
    printed.listen(attempt)
    return capture_stream(io.TextIOWrapper(io.BytesIO()), printed), reports


def draw(stream, label, losses, **options):
    with tqdm(losses, desc=label, file=stream, **{"mininterval": 0, "miniters": 1} | options) as bar:
        for loss in bar:
            bar.set_postfix(loss=loss)


@pytest.fixture(autouse=True)
def no_monitor_thread(monkeypatch):
    monkeypatch.setattr(tqdm, "monitor_interval", 0)


@pytest.mark.parametrize("labels", [("Epoch 1", "Epoch 2"), ("Epoch 0/2", "Epoch 1/2"), ("", ""), ("Epoch", "Epoch")])
@pytest.mark.parametrize("options", [{}, {"leave": False, "ascii": True, "unit": "batch"}])
def test_each_step_is_reported_once_with_its_loss(tmp_path, labels, options):
    stream, reports = capture(tmp_path)
    for epoch, label in enumerate(labels):
        draw(stream, label, range(20 * epoch + 1, 20 * epoch + 21), **options)
        draw(stream, "Validating", [99] * 20)
        draw(stream, "", [99] * 3)
        stream.write(f"epoch {epoch} mean loss 99\n")
    assert reports == [(step, (step - 1) // 20, step) for step in range(1, 41)]


def test_a_bar_that_is_rarely_redrawn_counts_whole_epochs(tmp_path):
    stream, reports = capture(tmp_path)
    for epoch in (1, 2, 3):
        draw(stream, f"Epoch {epoch}", [1] * 20, mininterval=60)
    assert reports == [(20, 0, 1), (40, 1, 1), (60, 2, 1)]


def test_one_bar_may_span_all_epochs(tmp_path):
    stream, reports = capture(tmp_path)
    with tqdm(range(9), file=stream, mininterval=0, miniters=1) as bar:
        for step in bar:
            bar.set_postfix(epoch=step // 3, loss=step + 1)
    assert reports == [(step + 1, step // 3, step + 1) for step in range(9)]


@pytest.mark.parametrize("first", [0, 1])
def test_a_resumed_script_continues_the_count(tmp_path, first):
    for generation, epochs in enumerate([(0, 1), (2,)]):
        stream, reports = capture(tmp_path, generation)
        for epoch in epochs:
            draw(stream, f"Epoch {first + epoch}", [1] * 5)
    assert reports == [(step, 2, 1) for step in range(11, 16)]


def test_lines_that_name_a_step_take_precedence(tmp_path):
    stream, reports = capture(tmp_path)
    stream.write("epoch: 1 step: 7, loss is 0.5\r\n")
    draw(stream, "Epoch 1", [1] * 20)
    assert reports == [(7, 0, 0.5)]
