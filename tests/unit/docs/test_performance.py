"""Generation of the performance page from recorded benchmark results."""

import json
import re

import pytest

from benchmarks import publish, report


@pytest.fixture
def output(tmp_path, monkeypatch, capsys):
    """Record a run that misses a goal and loses to one of two peers, and return its output."""
    monkeypatch.setattr(report, "RESULTS", tmp_path)
    monkeypatch.setattr("sys.argv", ["step", "--check", "--record"])
    run = report.Report("step", ("model", "ms"))
    run.row("a|b", 2124.4)
    run.goal("≤ 3 s", 2.124, True)
    run.goal("≤ 1 s", 2.124, False)
    run.compare("Step", "s", 2.124, {"slow": 9.0, "fast": [4.0, 1.0, 1.5]})
    assert run.end(report.options(None).check) == 1
    return capsys.readouterr().out


def test_the_published_figures_are_up_to_date():
    """Regenerate them with `python -m benchmarks.publish`."""
    for path, text in publish.render_files().items():
        assert path.read_text("utf-8").splitlines() == text.splitlines()


def test_the_summary_page_finds_its_figures_and_has_an_anchor_for_each_benchmark():
    page = (publish.ROOT / "docs" / "performance.md").read_text("utf-8")
    assert publish.NOT_RECORDED not in page
    anchors = re.findall(r'<a id="(\w+)">', page) + re.findall(r"^## (\w+)$", page.lower(), re.MULTILINE)
    assert [name for name in publish.find_benchmarks() if anchors.count(name) != 1] == []


def test_the_summary_page_names_the_cpu_of_each_benchmark():
    results = publish.load_results()
    moved = {"llm": "Kunpeng 920", "hang": "Kunpeng 920"}
    for name, run in publish.list_all_runs(results):
        run["machine"] |= {"cpu": moved.get(name, "AMD EPYC"), "cores": 2}
    page = re.sub(r"\[`(\w+)`\]\(.*?\)", r"\1", publish.render_page(publish.find_benchmarks(), results))
    assert "GPU. llm and hang ran on the Kunpeng 920 with 2 cores. The other benchmarks ran on the AMD EPYC" in page


def test_the_readme_shows_at_most_six_figures_and_a_loss_if_there_is_one():
    comparisons = publish.collect_comparisons(publish.load_results())
    losses = {name for name, each in comparisons.items() if each["muster"] > min(each["peers"].values())}
    assert len(publish.HEADLINES) <= 6
    sources = "".join(path.read_text("utf-8") for path in (publish.ROOT / "benchmarks" / "finetuning").glob("*.py"))
    assert [name for name in publish.HEADLINES.keys() - comparisons.keys() if f'compare("{name}"' not in sources] == []
    assert not losses or losses & publish.HEADLINES.keys()


def test_every_report_and_recorded_result_has_a_section():
    sources = "".join(path.read_text("utf-8") for path in report.RESULTS.parent.rglob("*.py"))
    reports = set(re.findall(r'\bReport\(\s*"(\w+)"', sources))
    sections = set(re.findall(r"\n## `(\w+)`", (publish.ROOT / "docs" / publish.APPENDIX).read_text("utf-8")))
    assert "step" in reports
    assert reports | {path.stem for path in report.RESULTS.iterdir()} <= sections


def test_the_page_shows_missed_goals_the_strongest_peer_and_missing_results(output, tmp_path):
    result = json.loads((tmp_path / "step.json").read_bytes())
    page = publish.render_appendix({"step": "Step time.", "soak": "Soak test."}, {"step": result})
    machine = publish.name_machine(result["machine"])
    assert {
        "| a\\|b | 2,124 |",
        "| ≤ 3 s | 2.12 | met |",
        "| ≤ 1 s | 2.12 | **missed** |",
        f"| [Step](#step) | 2.12 s | **1.5 s (1–4)**, fast | {machine} |",
        f"| [`step`](#step) | Step time. | 1 | **1** | 0 | 0 | {result['date']} |",
        "| [`soak`](#soak) | Soak test. |  |  |  | all | not recorded |",
    } <= set(page.splitlines())


def test_a_result_is_shown_with_the_method_that_produced_it(output):
    result = report.load_result("step")
    method = report.read_method("step")
    assert "predates" not in publish.render_section("step", method, result)
    section = publish.render_section("step", "A new method.", result)
    assert f"{method}\n\n**This run predates" in section
    assert "A new method." not in section


def test_the_latest_run_of_a_measurement_is_published(output):
    new = report.load_result("step")
    old = new | {"date": "2020-01-01"}
    for results in ({"old": old, "new": new}, {"new": new, "old": old}):
        assert publish.collect_comparisons(results)["Step"]["benchmark"] == "new"


def record_sections(monkeypatch, cpu, arguments, seconds):
    """Record a run of `llm` with a row, a comparison and a missed goal for each section."""
    monkeypatch.setattr("sys.argv", ["llm", "--record", *arguments])
    monkeypatch.setattr(report, "machine", lambda: {"cpu": cpu, "cores": 2})
    run = report.Report("llm", ("measurement", "s"))
    for name, value in seconds.items():
        run.row(name, value)
        run.compare(name, "s", value, {"peer": 1.0})
        run.goal(f"{name} at most {value / 2} s", value, False)
    run.end(is_checked=False)
    return {"llm": report.load_result("llm")}


def test_a_partial_run_keeps_the_other_figures_with_their_cpu(tmp_path, monkeypatch):
    monkeypatch.setattr(report, "RESULTS", tmp_path)
    record_sections(monkeypatch, "AMD EPYC", [], {"step": 2.0, "save": 3.0, "start": 4.0})
    record_sections(monkeypatch, "Kunpeng 920", ["--only", "step"], {"step": 5.0})
    results = record_sections(monkeypatch, "Intel(R) Xeon(R) CPU @ 2GHz", ["--only=start"], {"start": 6.0})

    page = publish.render_appendix({"llm": report.read_method("llm")}, results)
    assert re.findall(r"\[(\w+)\]\(#llm\) \| (\d) s .* \| (.*), 2 cores", page) == [
        ("start", "6", "Intel Xeon"),
        ("step", "5", "Kunpeng 920"),
        ("save", "3", "AMD EPYC"),
    ]
    assert re.findall(r"(?m)\w+(?=, 2 cores, Mind)|(?<=^\| )\w+ \| \d(?= \|$)", page) == [
        *("2GHz", "start | 6", "920", "step | 5", "EPYC", "save | 3")
    ]
    assert [found for _, _, found in publish.list_failures(results)] == ["6", "5", "3"]
    assert publish.count_goals(results["llm"]) == {"missed": 3}
    assert publish.find_cell(results, "llm", "save", "s") == publish.find_goal(results, "llm", "save") == "3"
    assert re.findall(r"\d", publish.render_columns(results["llm"], "s")) == ["3", "5", "6"]
    assert publish.list_machines(results["llm"]) == [
        f"{x} with 2 cores" for x in ("AMD EPYC", "Intel Xeon", "Kunpeng 920")
    ]

    results = record_sections(monkeypatch, "AMD EPYC", [], {"step": 2.0})
    assert list(publish.collect_comparisons(results)) == ["step"], "a whole run replaces all"


def test_a_log_imports_as_the_recorded_result_unless_it_is_incomplete(output, tmp_path):
    log = tmp_path / "step.log"
    for encoding in ("utf-8", "utf-16"):
        log.write_text(output.replace("\n", "\x1b[0m\n"), encoding, newline="\r\n")
        [result] = publish.read_log(log)
        assert report.judge_result(result) == json.loads((tmp_path / "step.json").read_bytes())
    for key, cause in (('"benchmark"', "no JSON result"), ('"date"', "lacks date"), ('"step"', "not a module")):
        log.write_text(output.replace(key, '"../x"'), "utf-8")
        with pytest.raises(ValueError, match=cause):
            publish.read_log(log)
