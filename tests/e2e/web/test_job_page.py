"""Browser tests of the job page, without a cluster."""

import json
import re
from dataclasses import replace

import pytest
from playwright.sync_api import expect

from api.finetune.report import Report
from service.clock import utc_now
from service.control.lifecycle.draft import Decision
from service.control.state.job import Event, Phase
from service.store.job_state.jobs import RankRow
from tests.support.builders import live
from tests.support.e2e import served
from tests.support.e2e.served import assert_accessible, choose_action, enter, save_screenshot
from tests.support.eventually import eventually
from tests.unit.api.cli.test_job_status import stall, update
from tests.unit.api.rest.routes.test_branches import create_parent
from tests.unit.api.rest.routes.test_diagnosis import train
from tests.unit.api.rest.routes.test_elastic_scripts import ELASTIC, PLAIN, start
from tests.unit.api.rest.routes.test_model_export import create_job
from tests.unit.api.rest.routes.test_profiles import end, running
from tests.unit.api.rest.test_non_finite_metrics import store_metrics
from tests.unit.workers.weights.test_serving import read_fixture
from workers.common.messages.reason import Reason
from workers.common.storage.artifacts.profiles import put_part
from workers.common.storage.artifacts.replays import complete_report
from workers.common.wire.activity import Activity
from workers.common.wire.reports import Record
from workers.rank.telemetry.trace import Mark, StepSpan, clock_events
from workers.weights.huggingface.declaration import HuggingFace

pytestmark = [pytest.mark.browser]
tabs = served.tabs


def test_an_operator_changes_the_layout_on_the_jobs_page(tabs, tmp_path):
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.user, url)  # the owner may rescale the job
        job = bench.submit(layout={"stages": 2}, ranks={"initial": 4, "max": 4}).json()["id"]
        page.goto(f"{url}/jobs/{job}")
        dialog = page.locator("#ask")
        field = dialog.locator("#ask-input input")
        scale = page.get_by_role("button", name="Scale")
        scale.click()
        for invalid in ("", "2.5"):
            field.fill(invalid)
            field.press("Enter")
            expect(dialog).to_be_visible()
        dialog.locator("[value=no]").click()
        page.get_by_role("button", name="Pause").click()
        page.get_by_role("button", name="Confirm").click()  # the hidden field still has the invalid value
        expect(page.get_by_role("button", name="Resume")).to_be_visible()
        assert bench.user.get(f"/v1/jobs/{job}").json()["desired_ranks"] is None
        scale.click()
        field.press("Enter")
        eventually(lambda: bench.user.get(f"/v1/jobs/{job}").json()["desired_ranks"] == 4, 60)
        expect(page.locator(".menu button", has_text="Enable autoscaling")).to_be_attached()
        expect(page.locator(".menu button", has_text="Parallelism")).to_have_count(0)
        served.enter(page, bench.operator, url).reload()
        choose_action(page, "Parallelism")
        expect(field).to_have_value("stages=2")
        field.fill("tensor=2, stages=2")
        field.press("Enter")
        expect(page.locator("#events")).to_contain_text("tensor=2, stages=2")
        wished = bench.user.get(f"/v1/jobs/{job}").json()["desired_layout"]
        assert (wished["tensor"], wished["stages"]) == (2, 2)


def test_the_ranks_of_a_large_job_share_one_lane_of_the_timeline(tabs, tmp_path):
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.user, url)
        job = bench.submit().json()["id"]
        stores = bench.lead()
        known = stores.jobs.load(job)
        started = replace(known.snapshot.job, phase=Phase.RUNNING, generation=1)
        stores.jobs.commit(known, Decision(started, live(hosts=tuple(range(1024)), from_step=0), ()), utc_now())
        ranks = [RankRow(rank, rank, 1, rank, rank + 1, "a", 7, "training") for rank in range(1024)]
        stores.jobs.show_ranks(job, [*ranks, RankRow(1024, None, 1, None, None, "a", 8, "starting")])
        page.goto(f"{url}/jobs/{job}")
        expect(page.locator("#timeline rect")).to_have_text([re.compile("1024 ranks")])
        numbers = page.locator("#ranks tbody td:first-child")
        expect(numbers).to_have_count(64)
        page.locator("#ranks-page").select_option("Rank 960–1023")
        expect(numbers.last).to_have_text("1023")
        page.locator("#ranks-page").select_option(index=16)
        expect(page.locator("#ranks tbody td:last-child")).to_have_text(["8"])


def test_the_branch_dialog_shows_the_checkpoint_before_it_submits(tabs, tmp_path, monkeypatch):
    monkeypatch.setattr("api.rest.routes.finetune.run_isolated", lambda *_: Report())  # the sources do not exist
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.user, url)
        job = create_parent(bench)
        checkpoints = {"items": [{"number": step, "step": step, "at": utc_now().isoformat()} for step in (800, 950)]}
        page.route("**/checkpoints*", lambda route: route.fulfill(json=checkpoints))
        page.goto(f"{url}/jobs/{job}")
        page.get_by_role("button", name="Branch").click()
        dialog = page.locator("#branch")
        dialog.get_by_label("Checkpoint step").select_option("950")
        dialog.get_by_label("Cooldown").fill("400K")
        dialog.get_by_role("button", name="Check").click()
        expect(dialog.locator(".bad")).to_contain_text("would work: 400, 800")
        dialog.get_by_label("Checkpoint step").select_option("")
        dialog.get_by_role("button", name="Check").click()
        expect(dialog.locator("li").first).to_contain_text("at step 800")
        assert_accessible(page, "branch-dialog")
        dialog.get_by_role("button", name="Start branch").click()
        expect(page.locator("#name")).to_contain_text("job-cooldown-800")
        assert [item["spec"]["steps"] for item in bench.user.get("/v1/jobs").json()["jobs"]] == [900, 1000]


def test_only_supported_model_formats_have_links(tabs, tmp_path):
    (tmp_path / "config.json").write_text(json.dumps(read_fixture("deepseek_v3") | {"rope_interleave": False}))
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.user, url)
        job = create_job(bench, HuggingFace(tmp_path, lora_alpha=1), changed=["norm.weight"])
        checkpoints = {"items": [{"number": 1, "step": 4, "at": utc_now().isoformat()}]}
        page.route("**/checkpoints*", lambda route: route.fulfill(json=checkpoints))
        page.goto(f"{url}/jobs/{job}")
        expect(page.locator("#export-hf")).to_be_visible()
        assert page.locator("#export-hf").bounding_box()["y"] < page.locator("#facts").bounding_box()["y"]
        with page.expect_download() as download:
            page.get_by_role("link", name="Hugging Face model (.zip)").click()
        assert download.value.suggested_filename == f"job-{job}-hf.zip"
        expect(page.locator("#export-peft")).to_be_hidden()
        expect(page.locator("#export-warnings")).to_contain_text("rope_interleave")


def test_non_finite_metrics_are_named_and_terminal_colors_are_stripped(tabs, tmp_path):
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.user, url)
        job = store_metrics(bench)
        other = store_metrics(bench, {"up": "1.0"})
        stores = bench.lead()
        error = "\x1b[1;31mValueError\x1b(B\x1b[m"
        known = stores.jobs.load(job)
        frame = "# 6 In file /s/code-0a1b/net.py:33, 15~27\n    return f('<b>')\n           ^~~~~~~~"
        failure = {"kind": "USER", "text": error, "step": 3, "traceback": f"{error}\n{frame}"}
        reason = Reason.of("failed", outcome="USER", why=error)
        failed = replace(known.snapshot.job, phase=Phase.FAILED, reason=reason, failure=failure)
        stores.jobs.commit(known, Decision(failed, None, ()), utc_now())
        lines = [Record("line", 1, 3, text, 0.0) for text in ("\x1b[32m<b>ok\x1b[0m\x1b[K \x1b]0;title\x07", error)]
        stores.bulk.take(job, 1, 2, lines, utc_now())
        page.goto(f"{url}/jobs/{job}")
        expect(page.locator("#facts")).to_contain_text("Loss3down-infgapnanupinf")
        page.wait_for_selector(".textpoint text", state="attached")
        for label, mark in {"down: job -inf": "-inf", "gap: job nan": "nan", "Loss: job 3": "inf"}.items():
            expect(page.get_by_role("img", name=label).locator(".textpoint text")).to_have_text([mark])
        expect(page.locator("#logs div:visible")).to_have_text(
            [re.compile(r":00\s[AP]M \[no rank yet] <b>ok �]0;title�$")]
        )
        cause = ["user error: ValueError", "In your code: net.py, line 33", "return f('<b>')"]
        expect(page.locator("#failure > :is(p, pre)")).to_have_text(cause)
        expect(page.locator("#reason")).to_be_hidden()
        page.locator("#search").fill("absent")
        expect(page.locator("#log-hint")).to_have_text("No lines match the filter.")
        page.goto(f"{url}/compare?job={job}&job={other}")
        expect(page.locator("#compared td.number")).to_have_text(["3", "-inf", "nan", "inf", "–", "–", "–", "1"])


def test_a_paused_job_is_shown_as_paused(tabs, tmp_path):
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.user, url)
        job = bench.submit().json()["id"]
        bench.user.post(f"/v1/jobs/{job}/pause")
        for path in ("/", f"/jobs/{job}"):
            page.goto(url + path)
            expect(page.locator(".pill")).to_have_text("paused")
        page.get_by_role("button", name="Resume").click()
        expect(page.locator(".pill")).to_have_text("waiting")


@pytest.mark.parametrize(("locale", "state"), [("en", "stalled"), ("zh-CN", "已停滞")], ids=["en", "zh"])
def test_a_stalled_job_is_shown_as_stalled_with_its_stacks(tabs, tmp_path, locale, state):
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.user, url, locale)
        job = running(bench)
        stall(bench, job)
        for path in ("/", f"/jobs/{job}"):
            page.goto(url + path)
            expect(page.locator(".pill")).to_have_text(state)
        expect(page.locator("#stall pre")).to_have_text(["load (program.py:12)"])
        expect(page.locator("#stall pre")).to_be_visible()
        update(bench, job, trouble="")
        expect(page.locator("#stall")).to_be_hidden()


def test_an_early_stop_and_the_best_checkpoint_are_shown(tabs, tmp_path):
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.user, url)
        job = bench.submit(early_stopping={"patience": 2}).json()["id"]
        stores = bench.lead()
        result = {"stopped_early": True, "best": {"step": 12345, "metric": "eval_loss", "value": 0.25}}
        result["step_counts"] = {"applied": 12000, "skipped": 1, "overflowed": 4, "rolled_back": 340}
        stored = stores.jobs.load(job)
        ended = replace(stored.snapshot.job, phase=Phase.SUCCEEDED, generation=1, steps_total=20000, result=result)
        stores.jobs.commit(stored, Decision(ended, live(), ()), utc_now())
        stores.bulk.keep(job, [Record("checkpoint", 1, 12345, "", 1.0)], utc_now())
        page.goto(f"{url}/jobs/{job}")
        expect(page.locator("#facts")).to_contain_text(re.compile("Stopped early.*Step 12345, Validation loss 0.25"))
        expect(page.locator("#facts")).to_contain_text("12000 applied, 1 skipped, 4 overflowed, 340 rolled back")
        expect(page.locator("#checkpoints")).to_contain_text("12345 (best)")


def test_profile_is_requested_drawn_and_downloaded_on_the_job_page(tabs, tmp_path):
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.operator, url)
        job = running(bench)
        page.goto(f"{url}/jobs/{job}")
        choose_action(page, "Profile")
        expect(page.locator("#profile-state")).to_have_text("Profiling 5 steps…")
        for rank, host in ((0, 1), (1, 2)):
            marks = [Mark(10.0, Activity.FETCH), Mark(10.1, Activity.COMPUTE), Mark(10.4, Activity.IDLE)]
            clock = clock_events(host, rank, [StepSpan(7, 10.0, 10.4, {"whole": 0.4})], marks)
            put_part(bench.storage, job, 1, host, {"muster": clock})
        end(bench, job)
        drawing = page.get_by_role("img", name="Time breakdown of step 7 on 2 ranks")
        expect(drawing.locator("rect")).to_have_count(4)
        expect(page.locator("#profile p")).to_have_text(re.compile("fetch 100 ms.*compute 300 ms"))
        save_screenshot(page, "profile")
        with page.expect_download() as download:
            page.get_by_role("link", name="Download trace").click()
        assert download.value.suggested_filename == f"{job}-1.trace.json"


def test_advice_is_refetched_only_when_rank_timings_change(tabs, tmp_path):
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.operator, url)
        job = running(bench)
        asked = list[str]()
        page.on("request", lambda request: asked.append(request.url.rpartition("/")[2]))
        page.goto(f"{url}/jobs/{job}")

        def look(times: int) -> None:
            for _ in range(times):
                with page.expect_response("**/ranks"):
                    pass

        look(2)
        assert "advice" not in asked, "no rank is there yet"
        ranks = [RankRow(1, 0, 1, 0, 2, "a", 7, "training", 0.5), RankRow(2, 1, 1, 2, 4, "a", 8, "training", 3.0)]
        bench.lead().jobs.show_ranks(job, ranks)
        expect(page.locator("#advice")).to_contain_text("rank 1 takes 6 times as long")
        look(3)
        assert asked.count("advice") == 1


def test_the_page_of_a_script_states_its_recovery_guarantee(tabs, tmp_path):
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.operator, url)
        others = dict.fromkeys(("program", "shards", "shard_batch", "steps"))
        job = bench.submit(script="program.py --rate 1", **others).json()["id"]
        jobs = bench.lead().jobs
        stored = jobs.load(job)
        trains = replace(stored.snapshot.job, phase=Phase.LAUNCHING, step=5, steps_total=10)
        jobs.commit(stored, Decision(trains, None, ()), utc_now())
        page.goto(f"{url}/jobs/{job}")
        expect(page.locator("#story")).to_contain_text("steps since the latest checkpoint are repeated")
        expect(page.locator("#facts")).to_contain_text("Epoch")
        expect(page.locator("#facts")).not_to_contain_text("Samples")
        drawn = """async (phase) => {
          const { progressBar } = await import("/static/muster.js");
          return progressBar({ step: 5, steps_total: 0, phase }).at(-1).position;
        }"""
        assert [page.evaluate(drawn, phase) for phase in ("RUNNING", "SUCCEEDED")] == [0, 1], "nobody knows its length"


def test_the_page_of_a_script_shows_what_its_ranks_have_reported(tabs, tmp_path):
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.operator, url)
        rerun = Event("RERUN", Reason.of("heard_resume_left_alone", why=Reason.of("heard_resume_sink")))
        job = start(bench, PLAIN, rerun)
        page.goto(f"{url}/jobs/{job}")
        expect(page.locator("#rerun")).to_contain_text("muster run --elastic")
        expect(page.locator("#story")).not_to_contain_text("latest checkpoint")
        page.get_by_role("button", name="Pause", exact=True).click()
        expect(page.locator("#ask-text")).to_contain_text("steps 1 to 5 are lost")
        page.keyboard.press("Escape")
        bench.lead().jobs.add_events(job, 1, [Event("RESUMABLE", Reason.of("heard_resume_resumes"))], utc_now())
        expect(page.locator("#rerun")).to_be_hidden()
        sizes = Event("NOTE", Reason.of("elastic_adopted", workers=2, size=16, batch=32, steps=10))
        page.goto(f"{url}/jobs/{start(bench, ELASTIC, sizes)}")
        expect(page.locator("#hyperparameters")).to_contain_text("global_batch_size32")
        expect(page.locator("#facts")).not_to_contain_text("Samples")  # it has counted none


def test_api_errors_are_shown_in_the_ui_language(tabs, tmp_path):
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.operator, url, "zh-CN")
        job = bench.submit(layout={"stages": 2}, ranks={"initial": 4, "max": 4}).json()["id"]
        page.goto(f"{url}/jobs/{job}")
        for text, message in (("tensr=2", "是否想写 tensor？"), ("tensor=3", "layout：只有新作业才能这样设置")):
            choose_action(page, "并行策略")
            page.locator("dialog input[type=text]").fill(text)
            page.get_by_role("button", name="确定").click()
            expect(page.locator("#notice")).to_contain_text(message)
        expect(page.locator("#notice")).to_contain_text("一个副本有 3 个 rank")


def test_browser_clock_skew_causes_no_stale_data_warning(tabs, tmp_path):
    """Clocks diverge when Muster runs in a virtual machine whose host was suspended."""
    with tabs.serve(tmp_path) as (bench, url), tabs.browser.new_page(locale="en") as page:
        page.add_init_script("const real = Date.now; Date.now = () => real() + 3600e3;")
        enter(page, bench.user, url).goto(url)
        look = """async (seconds) => {
          const { request, warnIfStale } = await import("/static/muster.js");
          await request("/v1/jobs");
          warnIfStale({ phase: "RUNNING", as_of: new Date(new Date() - 1000 * seconds).toISOString() });
          return document.getElementById("notice").textContent;
        }"""
        assert page.evaluate(look, 1) == ""
        assert "No controller update for 5 min" in page.evaluate(look, 300)


def test_a_drill_whose_baseline_was_cancelled_is_inconclusive(tabs, tmp_path):
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.operator, url)
        job, twin = (bench.submit().json()["id"] for _ in range(2))
        jobs = bench.lead().jobs
        for each in (job, twin):
            stored = jobs.load(each)
            over = replace(stored.snapshot.job, phase=Phase.CANCELLED, step=5)
            jobs.commit(stored, Decision(over, None, ()), utc_now())
        strike = {"fault": "kill", "host": 1, "found": 0.1, "back": 0.2, "redone": 0, "said": ""}
        drill = {
            "twin": twin,
            "equals_twin": None,
            "each_sample_once": True,
            "holds": None,
            "strikes": [strike],
            "ended": "2026-12-09T15:39:36Z",
            "faults": ["kill"],
        }
        page.route("**/drills", lambda route: route.fulfill(json={"items": [drill]}))
        page.goto(f"{url}/jobs/{job}")
        expect(page.locator("#drills tbody")).to_contain_text("inconclusive")
        expect(page.locator("#story")).not_to_contain_text("comparison pending")
        page.get_by_role("button", name="Rerun").click()  # over plain HTTP, which is not a secure context
        expect(page.locator(".pill")).to_have_text("waiting")


def test_bad_steps_replays_and_differences_are_shown(tabs, tmp_path):
    with tabs.serve(tmp_path) as (bench, url):
        page = tabs.open(bench.user, url, "zh-CN")
        job = train(bench)
        page.goto(f"{url}/jobs/{job}")
        expect(page.locator("#events")).to_contain_text(
            "已跳过第 2 步：梯度不是有限值（<b>x</b>.jsonl）", timeout=30_000
        )
        expect(page.locator("#charts .shapelayer path")).to_have_count(1, timeout=30_000)
        choose_action(page, "重放某一步")
        page.get_by_role("button", name="确定").click()
        expect(page.locator("#replays a")).to_have_text("重放第 12 步", timeout=30_000)
        rows = [{"micro_batch": 0, "loss": 0.5, "gradient_norm": "nan", "samples": "<b>x</b>"}]
        complete_report(bench.storage, job, "j2", {"outcome": "confirmed", "micro_batches": rows})
        expect(page.locator("#replays td")).to_have_text(["0", "0.5", "nan", "<b>x</b>"], timeout=30_000)
        page.goto(f"{url}/compare?job={job}&job={train(bench, 7, seed=1)}")
        expect(page.locator("#diffs")).to_contain_text(re.compile("第 7 步.*head.*seed: 0 → 1"), timeout=30_000)
