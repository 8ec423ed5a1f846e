"""Browser tests of the fine-tuning form and of a job's startup progress, without a cluster."""

import re
from dataclasses import replace

import pytest
import sqlalchemy as sa
from playwright.sync_api import expect

from service.clock import utc_now
from service.control.lifecycle.draft import Decision
from service.control.lifecycle.startup import describe_startup
from service.control.state.job import Phase
from service.control.state.observation import Node
from service.store import tables
from tests.support.api.ended_jobs import end, execute, submit
from tests.support.datasets.tiny_chat_model import ANSWER, write_chats, write_model
from tests.support.e2e import served
from tests.support.e2e.served import assert_accessible
from tests.support.servers.mock_hub import serve_hub
from tests.unit.api.rest.routes.test_rollouts import METRICS, store_steps
from workers.common.messages.reason import NOTHING, Reason
from workers.common.storage.artifacts.completions import put_completions
from workers.common.wire.hub_access import HubAccess
from workers.common.wire.progress import Progress
from workers.common.wire.reports import RankReport, Record

pytestmark = pytest.mark.browser
tabs = served.tabs
TIMEOUT_MS = 40_000


@pytest.fixture
def site(tabs, tmp_path_factory):
    with tabs.serve(tmp_path_factory.mktemp("site")) as (bench, url):

        def open_page(locale, path):
            page = tabs.open(bench.user, url, locale)
            page.goto(url + path)
            return page

        yield bench, open_page


def test_the_form_previews_and_submits_an_uploaded_file(site, tmp_path):
    bench, open_page = site
    page = open_page("en", "/finetune")
    model = str(write_model(tmp_path / "base"))
    page.get_by_label("Model", exact=True).fill(model)
    page.get_by_label("Data files").set_input_files(write_chats(tmp_path / "my 对话.jsonl"))
    page.get_by_label("LoRA rank").fill("8")
    page.get_by_label("Learning rate").fill("1e-4")
    page.get_by_text("More options").click()
    page.get_by_label("Packing").select_option("off")
    page.get_by_label("System prompt").fill("Be brief.\n\nBe kind.")
    page.get_by_label("Chat template arguments").fill("{}")
    page.get_by_label("Validation file").set_input_files(write_chats(tmp_path / "held.jsonl"))
    page.get_by_role("button", name="Preview").click()
    expect(page.locator("#sample mark")).to_have_text(f"{ANSWER}</s>", timeout=TIMEOUT_MS)
    assert_accessible(page, "finetune")
    page.get_by_role("button", name="Start fine-tuning").click()
    job = page.locator("#job").get_attribute("data-job", timeout=TIMEOUT_MS)
    params = bench.user.get(f"/v1/jobs/{job}").json()["spec"]["params"]
    assert (params.pop("system"), params.pop("chat_template_kwargs")) == ("Be brief.\n\nBe kind.", {})
    assert params.pop("validation_data") == "validation_data/held.jsonl"
    assert params.pop("kernels") == 1
    assert params == {"model": model, "data": ["my 对话.jsonl"], "lora": 8, "learning_rate": 1e-4, "pack": False}


@pytest.mark.endurance
def test_the_form_previews_a_slice_of_a_hub_dataset(site, tmp_path):
    bench, open_page = site
    with serve_hub() as hub:
        hub.push("datasets/acme/qa", {"train.jsonl": write_chats(tmp_path / "chats.jsonl").read_bytes()})
        access = HubAccess({"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "cache")})
        bench.app.state.backend = replace(bench.app.state.backend, hub=access)
        page = open_page("en", "/finetune")
        page.get_by_label("Model", exact=True).fill(str(write_model(tmp_path / "base")))
        page.get_by_label("Hub dataset").fill("acme/qa")
        page.get_by_text("More options").click()
        page.get_by_label("Training split").fill("train[7:]")
        page.get_by_role("button", name="Preview").click()
        expect(page.locator("#sample")).to_contain_text("Q7", timeout=TIMEOUT_MS)


def test_the_form_offers_an_objectives_options_and_uploads_its_rewards(site, tmp_path):
    bench, open_page = site
    page = open_page("en", "/finetune")
    (tmp_path / "rewards.py").write_text("def length(completions, **_): ...")
    page.get_by_label("Model", exact=True).fill(str(write_model(tmp_path / "base")))
    page.get_by_label("Data files").set_input_files(write_chats(tmp_path / "chats.jsonl"))
    expect(page.get_by_label("Objective")).to_be_in_viewport()
    page.get_by_label("Objective").select_option("dpo")
    page.get_by_text("More options").click()
    expect(page.get_by_label("Group size")).to_be_hidden()
    page.get_by_label("DPO beta").fill("0.5")  # GRPO would refuse it
    page.get_by_text("More options").click()
    page.get_by_label("Objective").select_option("grpo")
    page.get_by_label("Rewards", exact=True).fill("rewards.py:length, format")
    page.get_by_label("Reward files").set_input_files(tmp_path / "rewards.py")
    page.get_by_role("button", name="Start fine-tuning").click()
    job = page.locator("#job").get_attribute("data-job", timeout=TIMEOUT_MS)
    params = bench.user.get(f"/v1/jobs/{job}").json()["spec"]["params"]
    assert (params["reward"], params["data"]) == (["reward-code/rewards.py:length", "format"], ["chats.jsonl"])


@pytest.mark.parametrize(
    ("locale", "label", "chosen", "idle"),
    [
        ("en", "Device", "on NPUs in bf16", "none of the cluster's NPUs (8)"),
        ("zh", "设备", "NPU 上以 bf16", "8 块 NPU"),
    ],
)
@pytest.mark.sample(1)
def test_the_form_names_the_device_before_a_submission(site, locale, label, chosen, idle):
    bench, open_page = site
    bench.lead().jobs.show_nodes([Node("a", "a", {"CPU": 64, "NPU": 8}, labels={"npu-type": "910B3"})], bench.now)
    page = open_page(locale, "/finetune")
    expect(page.locator("#choice")).to_contain_text(chosen)
    assert_accessible(page, f"finetune-npu-{locale}")
    page.get_by_label(label, exact=True).select_option("cpu")
    expect(page.locator("#choice")).to_contain_text(idle)


def test_a_bad_record_is_reported_in_chinese(site, tmp_path):
    page = site[1]("zh", "/finetune")
    page.get_by_label("模型", exact=True).fill(str(write_model(tmp_path / "base")))
    page.get_by_label("数据文件", exact=True).set_input_files(write_chats(tmp_path / "bad.jsonl", '{"messages": 3}'))
    page.get_by_role("button", name="开始微调").click()
    expect(page.locator("#answer")).to_contain_text("第 21 行", timeout=TIMEOUT_MS)
    expect(page.get_by_label("数据文件", exact=True)).to_have_attribute("aria-invalid", "true")


def test_the_job_page_follows_startup_progress(site):
    bench, open_page = site
    job = bench.submit().json()["id"]
    jobs = bench.lead().jobs
    page = open_page("en", f"/jobs/{job}")
    for progress in (Progress("downloading", 10**6, 10**8), Progress("compiling", 2), Progress("loading", 0, 10**8)):
        stored = jobs.load(job)
        reason = describe_startup(stored.snapshot.job, 1, [None, RankReport(progress=progress)])
        starting = replace(stored.snapshot.job, phase=Phase.LAUNCHING, reason=reason)
        jobs.commit(stored, Decision(starting, None, ()), utc_now())
        expect(page.get_by_text(str(progress.describe()))).to_be_visible(timeout=TIMEOUT_MS)
    expect(page.locator("#log-hint")).to_contain_text("printed nothing yet")
    expect(page.locator("#logs")).to_be_hidden()
    page.locator("#language").click()
    expect(page.locator("#reason")).to_contain_text("加载权重（0 / 100 MB）", timeout=TIMEOUT_MS)


def test_the_job_page_shows_answers_as_text(site):
    bench, open_page = site
    job = bench.submit(params={"eval_prompts": "prompts.txt"}).json()["id"]

    def record(step, *texts, error=NOTHING):
        answers = [{"prompt": "<i>Q</i>", "answer": text, "is_truncated": False} for text in texts]
        put_completions(bench.backend.storage, job, step, answers, error)

    record(0, "before")
    record(9, error=Reason.of("answers_timeout", seconds=600))
    page = open_page("zh", f"/jobs/{job}")
    expect(page.locator("#answers-errors")).to_contain_text("600 秒", timeout=TIMEOUT_MS)
    record(10, ANSWER)
    expect(page.locator("#answers td")).to_have_text(["<i>Q</i>", "before", ANSWER], timeout=TIMEOUT_MS)
    assert_accessible(page, "answers")
    page.locator("#answers-step").select_option("0")
    expect(page.locator("#answers td")).to_have_text(["<i>Q</i>", "before"])


def test_an_on_policy_job_leads_with_its_reward_and_shows_completions_by_step(site):
    bench, open_page = site
    job = submit(bench, name="grpo")
    execute(bench, sa.update(tables.jobs).values(metrics=METRICS | {"eval_reward": 0.5}))
    store_steps(bench, job, [1, 2])
    bench.lead().bulk.keep(job, [Record("metric", 1, 2, "eval_reward", 0.5)], bench.now)
    page = open_page("zh", f"/jobs/{job}")
    prompt = page.locator("#rollouts-prompt")
    expect(page.locator("#rollouts .completion")).to_have_text(["answer 2", "=1+1�]0;title�<b>[/b] exact 1"])
    expect(page.locator("#rollouts li").last).to_contain_text("exact 0format –优势 -0.7")
    expect(page.locator(".metrics span")).to_have_text(["奖励", "奖励（验证）"])
    expect(page.locator("#charts .chart").first).to_have_attribute("aria-label", "奖励: grpo 0.25, grpo（验证） 0.5")
    store_steps(bench, job, [3])
    expect(prompt).to_have_text("<i>Q3</i>")
    for typed, shown in (("1", "1"), ("99", "3"), ("2", "2")):
        page.locator("#rollouts-step").fill(typed)
        page.locator("#rollouts-step").press("Enter")
        expect(prompt).to_have_text(f"<i>Q{shown}</i>")
        expect(page.locator("#rollouts-step")).to_have_value(shown)
    assert_accessible(page, "rollouts")
    page.locator("#rollouts-latest").click()
    expect(prompt).to_have_text("<i>Q3</i>")
    page.locator(".brand").click()
    expect(page.locator("#jobs th", has_text=re.compile("奖励|损失"))).to_have_text(["奖励"])
    end(bench, submit(bench), metrics={"loss": 2.5})
    expect(page.locator("#jobs th", has_text=re.compile("奖励|损失"))).to_have_text(["奖励", "损失"])
