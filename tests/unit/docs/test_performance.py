"""The published tables and pictures follow their records, and the performance page stays short."""

from benchmarks import publish
from benchmarks.scoreboard.record import load_record
from benchmarks.scoreboard.rows import ROWS
from benchmarks.scoreboard.verdict import is_worse, judge_row
from service.settings import ROOT


def assert_up_to_date(files):
    for path, text in files.items():
        assert (ROOT / path).read_text("utf-8").splitlines() == text.splitlines(), "run `python -m benchmarks.publish`"


def test_the_published_tables_are_up_to_date():
    assert_up_to_date(publish.render_pages(load_record()))


def test_the_demos_pictures_are_up_to_date():
    assert_up_to_date(publish.render_pictures())


def test_the_performance_page_has_at_most_1200_words():
    assert len((ROOT / publish.PAGE).read_text("utf-8").split()) <= 1200


def test_the_readme_leads_with_recovery_and_has_one_row_per_job():
    assert next(iter(publish.HEADLINES)) == "kill"
    assert len({ROWS[name].measurement for name in publish.HEADLINES}) == len(publish.HEADLINES) <= 6


def test_the_readme_shows_a_loss_against_a_peer_if_there_is_one():
    results = load_record().results
    compared = {name: judge_row(ROWS[name], results[name]).comparison for name in ROWS.keys() & results}
    with_peers = {name: each for name, each in compared.items() if each and "Muster" not in each.reference_name}
    losses = {name for name, each in with_peers.items() if is_worse(ROWS[name], each.value, each.reference)}
    assert not losses or losses & publish.HEADLINES.keys()
