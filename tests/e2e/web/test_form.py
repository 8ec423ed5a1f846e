"""Browser tests of the job submission form, without a cluster."""

import os
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Dialog, Locator, Page, Route, expect

from api.client import read_spec
from service.clock import utc_now
from service.control.lifecycle.draft import Decision
from service.control.state.job import Phase
from service.control.state.observation import Node
from service.store.job_state.jobs import RankRow
from tests.support.api.bench import Bench
from tests.support.e2e.served import assert_accessible, chromium, enter, served
from tests.unit.api.sdk.test_uploads import install, read_tree
from workers.common.jobfolder import bundle, packing
from workers.common.messages.reason import Reason

pytestmark = [pytest.mark.browser]
Json = dict[str, Any]
PROGRAM = "def build(ctx):\n    return 1\n"
YAML = """\
name: mixed
program: program:build
shard_batch: 8
epochs: 3
ranks: {initial: 2}
labels: {team: vision}
params:
  rate: 1.0
  small: 2.5e-05
  layers: [64, 32]
  net: {kind: cnn, depth: 3}
  salt: 9007199254740993
  is_deep: true
  text: "0.5"
  nothing: null
  two: "first\\nsecond"
"""


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    with chromium() as made:
        yield made


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Bench, str]]:
    with served(tmp_path_factory.mktemp("store")) as made:
        yield made


@pytest.fixture(scope="module")
def entered(browser: Browser, site: tuple[Bench, str]) -> Iterator[Page]:
    """A page signed in through a one-time link."""
    made = enter_as_user(browser.new_page(locale="en", viewport={"width": 1280, "height": 900}), *site)
    errors: list[str] = []
    made.on("pageerror", lambda error: errors.append(str(error)))
    yield made
    assert errors == []


@pytest.fixture
def page(entered: Page, site: tuple[Bench, str]) -> Page:
    """The empty form."""
    entered.goto(f"{site[1]}/submit")
    expect(entered.locator("#form .group").first).to_be_visible()
    return entered


def enter_as_user(page: Page, bench: Bench, url: str) -> Page:
    page.set_default_timeout(20_000)
    return enter(page, bench.user, url)


def folder(place: Path, yaml: str = YAML) -> Path:
    place.mkdir()
    (place / "program.py").write_text(PROGRAM)
    (place / "job.yaml").write_text(yaml)
    return place


def press(page: Page, name: str) -> None:
    page.get_by_role("button", name=name, exact=True).click()


def field(page: Page, name: str) -> Locator:
    """Return the input of a spec field."""
    return page.locator(f"#form [name='{name}']")


def unfold(page: Page, group: str = "Program parameters") -> None:
    """Open a group once it has values. Loading a spec replaces the groups."""
    page.locator("#form summary:has(.set)", has_text=group).click()


def stored(page: Page, bench: Bench) -> Json:
    """Return the spec of the job whose page the browser was redirected to."""
    page.wait_for_url(re.compile("/jobs/"), wait_until="commit")
    found: Json = bench.user.get(f"/v1/jobs/{page.url.rpartition('/')[2]}").json()["spec"]
    return found


def test_the_example_is_submitted_with_one_click(page: Page, site: tuple[Bench, str]) -> None:
    """Must run first, while there are no jobs."""
    press(page, "Train the example (digits)")
    assert stored(page, site[0])["name"] == "digits"


def test_a_folder_gives_the_same_job_as_from_the_command_line(
    page: Page, site: tuple[Bench, str], tmp_path: Path
) -> None:
    code = folder(tmp_path / "mixed")
    for name in (
        "data/words",
        "data/deep/x",
        "data/deep/y",
        "data/deep/outputs/re-included",
        "data/deep/X",
        "数据 1.txt",
        "__proto__",
        "outputs/model",
        "env/pyvenv.cfg",
        "env/lib/a.py",
        "home/ray.token",
        "__pycache__/a",
    ):
        (code / name).parent.mkdir(parents=True, exist_ok=True)
        (code / name).write_text("")
    (code / ".musterignore").write_text("outputs/\n/data/*\n!/data/deep\n", encoding="utf-16")
    (code / "data/deep/.musterignore").write_text("x\n!outputs/\n")
    press(page, "Validate")
    expect(page.locator("#folder-trouble")).to_have_text("Choose the folder that contains your training code.")
    page.locator("#folder").set_input_files(code)
    expect(page.get_by_label("rate", exact=True)).to_have_value("1.0")
    expect(page.locator("#folder-trouble")).to_be_hidden()
    press(page, "Submit")
    spec = stored(page, site[0])
    (bench, _) = site
    assert repr(spec["params"]) == repr(read_spec(code)[0]["params"]), "numeric types and precision are preserved"
    assert (spec["epochs"], spec["ranks"]["initial"], spec["labels"]) == (3, 2, {"team": "vision"})
    data = bench.storage.read(bundle.key(spec["bundle"]))
    assert data is not None
    assert bundle.files(data) == bundle.files(packing.pack(code)[1])


def test_the_form_opens_with_the_basic_fields(page: Page, site: tuple[Bench, str], tmp_path: Path) -> None:
    basic = [
        "Name",
        "Entry point",
        "Script",
        "Elastic script",
        "Epochs",
        "Steps",
        "Global batch size",
        "Micro-batch size",
    ]
    expect(page.locator("#form label:visible")).to_have_text(
        [*basic, "Ranks", "Minimum ranks", "Maximum ranks", "Device"]
    )
    labels = page.locator("#form :is(label[for], legend, .title)").all_text_contents()
    assert [text for text in labels if not text[0].isupper()] == [], "a spec field needs a label in submit.json"
    page.locator("#folder").set_input_files(folder(tmp_path / "mixed", f"{YAML}shards: 6\n"))
    expect(field(page, "global_batch_size")).to_have_value("48")
    field(page, "micro_batch_size").fill("5")
    press(page, "Validate")
    expect(page.locator("#answer li")).to_have_text([re.compile("Global batch size.*multiple")])
    field(page, "micro_batch_size").fill("4")
    page.get_by_label("Device", exact=True).select_option("npu")
    press(page, "Submit")
    spec = stored(page, site[0])
    assert (spec["shards"], spec["shard_batch"], spec["resources"]["npu"]) == (12, 4, 1)


UNUSUAL_FIELDS = {
    "program": """
program: program:build
shards: 4.0
shard_batch: "8"
steps: 5
ranks: {initial: 2.0, max: null}
layout: auto
execution: blocks
python: null
conformance: off
recompute: [a, "b, c"]
resources: {npu: 0.5, memory: 2GiB}
checkpoint: {keep_at: [2, 4]}
keep_best: {metric: eval_loss}
budgets: {USER: null}
""",
    "script": 'script: [program.py, --note, " two  words"]\nranks: {initial: 2, min: 1}\n',
}


@pytest.mark.parametrize("kind", UNUSUAL_FIELDS)
def test_the_form_changes_nothing_in_a_job_file_or_a_clone(
    page: Page, site: tuple[Bench, str], tmp_path: Path, kind: str
) -> None:
    bench, url = site
    code = folder(tmp_path / kind, f"name: unusual\n{UNUSUAL_FIELDS[kind]}")
    answer = bench.user.post("/v1/jobs", json=read_spec(code)[0] | {"bundle": bench.upload()})
    assert answer.status_code == 201, answer.text
    direct = answer.json()["id"]
    spec = bench.user.get(f"/v1/jobs/{direct}").json()["spec"]
    page.locator("#folder").set_input_files(code)
    press(page, "Submit")
    assert stored(page, bench) | {"bundle": spec["bundle"]} == spec
    page.goto(f"{url}/submit?from={direct}")
    expect(field(page, "name")).to_have_value("unusual")
    press(page, "Submit")
    assert stored(page, bench) == spec


def test_a_job_file_may_use_aliases_and_hidden_fields(page: Page, site: tuple[Bench, str], tmp_path: Path) -> None:
    fields = "micro_batch_size: 8\nglobal_batch_size: 48\npipeline_parallel: 2\nlimits: {start: 2h}\npace_ms: 5"
    page.locator("#folder").set_input_files(folder(tmp_path / "aliases", YAML.replace("shard_batch: 8", fields)))
    expect(field(page, "layout.stages")).to_have_value("2")
    expect(field(page, "resources.npu")).to_have_count(1)
    expect(field(page, "pace_ms")).to_have_count(0)
    press(page, "Submit")
    spec = stored(page, site[0])
    assert (spec["shards"], spec["shard_batch"], spec["limits"]["start"], spec["pace_ms"]) == (6, 8, 7200, 5)


def test_validation_errors_name_and_reveal_the_field(page: Page, site: tuple[Bench, str], tmp_path: Path) -> None:
    page.locator("#folder").set_input_files(folder(tmp_path / "mixed"))
    unfold(page)
    page.get_by_label("rate", exact=True).fill("0,25")
    page.get_by_label("net", exact=True).fill("{lr: 0.5, hidden: 64}")
    keep = field(page, "checkpoint.keep")
    page.get_by_text("Checkpoints and evaluation").click()
    keep.fill("0")
    page.get_by_text("Checkpoints and evaluation").click()
    press(page, "Validate")
    errors = page.locator("#answer li")
    expect(errors).to_have_text([re.compile(r"params.rate.*0\.25"), re.compile("Checkpoints to keep.*at least 1")])
    expect(page.get_by_label("rate", exact=True)).to_be_focused()
    expect(keep).to_be_visible()
    keep.fill("")
    page.get_by_label("rate", exact=True).fill("1e-4")
    field(page, "ranks.min").fill("3")
    press(page, "Validate")
    expect(errors).to_have_text([re.compile("Minimum ranks.*at most 2")])
    field(page, "ranks.min").fill("")
    field(page, "program").fill("program:make")
    press(page, "Validate")
    expect(errors).to_have_text([re.compile("Entry point.*does not define 'make'")])
    field(page, "program").fill("program:build")
    press(page, "Submit")
    params = stored(page, site[0])["params"]
    assert (params["rate"], params["net"]) == (0.0001, {"lr": 0.5, "hidden": 64})


def test_values_are_added_and_removed_by_keyboard(page: Page, site: tuple[Bench, str], tmp_path: Path) -> None:
    page.locator("#folder").set_input_files(folder(tmp_path / "mixed"))
    unfold(page)
    page.get_by_role("button", name="Remove salt").press("Enter")
    page.get_by_role("button", name="Add entry").first.press("Enter")
    for text in ("momentum", "0.9"):
        page.keyboard.type(text)
        page.keyboard.press("Tab")
    field(page, "steps").fill("12")
    expect(field(page, "epochs")).to_have_value("")
    page.get_by_text("Labels, tracking and other fields").click()
    page.get_by_label("tensorboard").check()
    press(page, "Submit")
    spec = stored(page, site[0])
    assert (spec["params"]["momentum"], "salt" in spec["params"]) == (0.9, False)
    assert (spec["steps"], spec["epochs"], spec["track"]) == (12, None, ["tensorboard"])


def test_script_replaces_the_program_field(page: Page, site: tuple[Bench, str], tmp_path: Path) -> None:
    code = tmp_path / "mine"
    code.mkdir()
    (code / "train.py").write_text("print(1)\n")
    page.locator("#folder").set_input_files(code)
    field(page, "name").fill("mine")
    field(page, "script").fill("train.py --rate 0.1")
    expect(field(page, "program")).to_have_value("")
    field(page, "epochs").fill("3")
    press(page, "Validate")
    expect(page.locator("#answer li")).to_have_text([re.compile("Epochs.*pass it as an argument")])
    field(page, "epochs").fill("")
    press(page, "Submit")
    assert stored(page, site[0])["script"] == ["train.py", "--rate", "0.1"]
    page.goto(f"{site[1]}/submit?from={page.url.rpartition('/')[2]}")
    expect(field(page, "script")).to_have_value("train.py --rate 0.1")
    field(page, "elastic").select_option("true")
    field(page, "ranks.initial").fill("2")
    press(page, "Submit")
    spec = stored(page, site[0])
    assert (spec["script"], spec["elastic"], spec["shards"]) == (["train.py", "--rate", "0.1"], True, 2)
    page.goto(f"{site[1]}/submit?from={page.url.rpartition('/')[2]}")
    expect(field(page, "elastic")).to_have_value("true")
    field(page, "ranks.initial").fill("4")
    press(page, "Submit")
    assert stored(page, site[0])["shards"] == 4, "the form has no other field for the workers"


def test_job_is_resubmitted_with_a_changed_value(page: Page, site: tuple[Bench, str]) -> None:
    bench, url = site
    first = bench.submit(params={"rate": 100.0, "depth": 3}).json()["id"]
    jobs = bench.lead().jobs
    stored_job = jobs.load(first)
    failed = replace(stored_job.snapshot.job, phase=Phase.FAILED, reason=Reason("the loss is NaN"))
    jobs.commit(stored_job, Decision(failed, None, ()), utc_now())
    page.goto(f"{url}/submit?from={first}")
    expect(page.locator("#origin")).to_contain_text("the loss is NaN")
    expect(page.locator("h1")).to_contain_text("Edit and rerun job")
    expect(field(page, "ranks.max")).to_have_value("4")
    expect(field(page, "checkpoint.keep")).to_have_value("", timeout=1), "a default is not repeated"
    unfold(page)
    page.get_by_label("rate", exact=True).fill("0.1")
    press(page, "Submit")
    before = bench.user.get(f"/v1/jobs/{first}").json()["spec"]
    assert stored(page, bench) == before | {"params": {"rate": 0.1, "depth": 3}}
    for choice, is_default in (("", True), ("graph", False), ("", False)):  # the last inherits the choice
        page.goto(f"{url}/submit?from={page.url.rpartition('/')[2]}")
        expect(page.locator("#origin")).to_be_visible()
        page.get_by_text("Seed, execution mode and precision").click()
        field(page, "execution").select_option(choice)
        press(page, "Submit")
        assert stored(page, bench)["execution"] == "graph"
        assert jobs.load(page.url.rpartition("/")[2]).snapshot.job.spec.is_execution_default == is_default
    page.goto(f"{url}/submit?from=nothere")
    expect(page.locator("#answer")).to_contain_text("no job 'nothere'")


def test_switching_language_warns_about_unsaved_input(page: Page) -> None:
    asked: list[str] = []

    def stay(dialog: Dialog) -> None:
        asked.append(dialog.type)
        dialog.dismiss()

    field(page, "name").press_sequentially("mine")
    page.once("dialog", stay)
    page.locator("#language").click()
    expect(field(page, "name")).to_have_value("mine")
    assert asked == ["beforeunload"]
    page.context.clear_cookies(name="lang")


def test_comparison_shows_weights_and_omits_unset_fields(page: Page, site: tuple[Bench, str]) -> None:
    bench, url = site
    params = {f"a_long_name_{number}": number for number in range(8)}
    one, other = (
        bench.submit(ranks=ranks, params=values).json()["id"]
        for ranks, values in (({"initial": 2}, {}), ({"initial": 2, "max": 3}, params))
    )
    page.goto(f"{url}/compare?job={one}&job={other}")
    heads = page.locator("#compared th")
    expect(heads.filter(has_text="Weights hash")).to_be_in_viewport(ratio=1)
    place = heads.all_inner_texts().index("ranks.max")
    shown = [row.locator("td").nth(place).inner_text() for row in page.locator("#compared tbody tr").all()]
    assert shown == ["–", "3"]


def test_oversized_folder_applies_gitignore_or_lists_its_largest_files(page: Page, tmp_path: Path) -> None:
    code = folder(tmp_path / "mixed")
    with (code / "images.py").open("wb") as file:
        os.truncate(file.fileno(), bundle.MAX_BYTES)
    page.locator("#folder").set_input_files(code)
    expect(page.locator("#folder-trouble")).to_contain_text("Largest files: images.py (64 MiB)")
    press(page, "Validate")
    expect(page.locator("#answer")).to_contain_text(".musterignore")
    (code / ".gitignore").write_text("images.*\n")
    page.locator("#folder").set_input_files(code)
    expect(page.locator("#left")).to_contain_text("Excluded by .gitignore")
    expect(page.locator("#folder-trouble")).to_be_hidden()
    press(page, "Validate")
    expect(page.locator("#answer")).to_contain_text("The job is valid")


def test_validation_waits_for_the_job_file_to_load(page: Page, tmp_path: Path) -> None:
    held: list[Route] = []
    page.route("**/v1/yaml", held.append)
    with page.expect_request("**/v1/yaml"):
        page.locator("#folder").set_input_files(folder(tmp_path / "mixed"))
    press(page, "Validate")
    page.wait_for_timeout(200)  # the check has begun
    held[0].continue_()
    page.unroute("**/v1/yaml")
    expect(page.locator("#answer")).to_contain_text("The job is valid")


@pytest.mark.parametrize(("language", "theme", "width"), [("en", "light", 1280), ("zh-CN", "dark", 390)])
def test_the_form_is_accessible_and_fits(
    browser: Browser, site: tuple[Bench, str], tmp_path: Path, language: str, theme: Any, width: int
) -> None:
    context = browser.new_context(locale=language, color_scheme=theme, viewport={"width": width, "height": 800})
    page = enter_as_user(context.new_page(), *site)
    page.goto(f"{site[1]}/submit")
    page.locator("#folder").set_input_files(folder(tmp_path / "mixed"))
    unfold(page, "Program parameters" if language == "en" else "程序参数")
    page.get_by_label("rate", exact=True).fill("x")
    page.locator("#check").click()
    expect(page.locator("#answer li")).to_have_count(1)
    page.evaluate("document.querySelectorAll('details').forEach((part) => (part.open = true))")
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), "horizontal overflow"
    assert_accessible(page, f"form-{theme}-{width}")
    if language != "en":
        hints = page.locator("#new small").all_inner_texts()
        assert [text for text in hints if text and not re.search("[一-鿿]", text)] == []
    context.close()


def test_the_cluster_page_shows_node_usage_and_waiting_jobs(page: Page, site: tuple[Bench, str]) -> None:
    bench, url = site
    job, waits = (bench.submit(name=name, resources={"cpu": 2}).json()["id"] for name in ("trains", "waits"))
    jobs = bench.lead().jobs
    nodes = [Node("a1", "big-machine", {"CPU": 8.0, "memory": 2.0**34}), Node("b1", "lab-2", {"CPU": 4.0}, closed="x")]
    jobs.show_nodes(nodes, utc_now(), {"a1": {job: (3.8, 3 << 30)}})
    jobs.show_ranks(job, [RankRow(host, host, 1, 0, 1, "a1", 7, "training") for host in (0, 1)])
    page.goto(f"{url}/cluster")
    big = page.locator("section", has_text="big-machine")
    expect(big).to_contain_text("4 of 8 reserved · 3.8 in use")
    expect(big.locator("li")).to_have_text(re.compile("trains.*2 ranks.*CPU 3.8 · Memory 3 GiB"))
    expect(page.locator("section", has_text="lab-2")).to_contain_text("unschedulable")
    expect(page.locator("#waits li", has=page.locator(f"a[href$='{waits}']"))).to_contain_text("submitted")
    assert_accessible(page, "cluster")


@pytest.mark.parametrize("size", [1000, pytest.param(bundle.MAX_BYTES, marks=pytest.mark.endurance)])
def test_data_is_uploaded_separately(size, page, site, tmp_path):
    code = folder(tmp_path / "mixed", f"{YAML}data: [images]\n")
    (code / "images" / "猫").mkdir(parents=True)
    for name, length in {"large": size, f"images/猫/{'x' * 150}": 700, "images/empty": 0}.items():
        (code / name).write_bytes(os.urandom(length))
    page.locator("#folder").set_input_files(code)
    page.locator(".send .strong").click()
    page.wait_for_url(re.compile("/jobs/"), timeout=120_000)
    spec = stored(page, site[0])
    assert spec["data"].keys() == ({"images/", "large"} if size == bundle.MAX_BYTES else {"images/"})
    assert install(site[0], spec, tmp_path / "installed") == read_tree(code)
