"""A browser test of the pretraining form, without a cluster."""

import pytest
from playwright.sync_api import expect

from tests.e2e.web import test_finetune_page
from tests.e2e.web.test_finetune_page import TIMEOUT_MS
from tests.support.datasets.tiny_chat_model import CONFIG, write_model
from tests.support.datasets.tiny_corpus import write_source
from tests.support.e2e import served
from tests.support.e2e.served import assert_accessible

pytestmark = pytest.mark.browser
tabs = served.tabs
site = test_finetune_page.site
NAME = "<i>网页"
"""A source's name that must not be interpreted as HTML."""


@pytest.mark.parametrize(
    ("locale", "invalid", "length", "phase"),
    [
        ("en", "expected tokens with a unit", "100 steps of 8 sequences", "From step 50 (4K tokens): code 100%"),
        ("zh", "应为带单位的 token 数", "100 步，每步 8 个序列", "从第 50 步（4000 token）起：code 100%"),
    ],
)
@pytest.mark.sample(1)
def test_the_form_previews_and_submits_a_mixture(site, tmp_path, locale, invalid, length, phase):
    bench, open_page = site
    model = write_model(tmp_path / "base")
    sources = {NAME: write_source(tmp_path / "web", model, 4), "code": write_source(tmp_path / "code", model, 1)}
    page = open_page(locale, "/pretrain")
    page.locator("#config").set_input_files(model / "config.json")
    page.locator("#sources").fill("\n".join(f"{name}={folder}" for name, folder in sources.items()))
    for name, value in {"weights": f"{NAME}=3,code=1", "tokens": "8K", "length": "10", "phases": "100:code=1"}.items():
        page.locator(f"#{name}").fill(value)
    page.locator("#model").fill(str(model))
    page.locator("#check").click()
    expect(page.locator("#answer")).to_have_class("bad")
    expect(page.locator("#phases")).not_to_have_attribute("aria-invalid", "true")  # two models are not sent
    page.locator("#model").clear()
    page.locator("#check").click()
    expect(page.locator("#answer")).to_contain_text(invalid, timeout=TIMEOUT_MS)
    expect(page.locator("#phases")).to_have_attribute("aria-invalid", "true")

    page.locator("#phases").fill("4K:code=1")
    page.locator("#phases").blur()
    expect(page.locator("#choice")).to_contain_text(length, timeout=TIMEOUT_MS)
    page.locator("#check").click()
    row = page.locator("#plan tbody tr").first.locator("td")
    expect(row).to_contain_text([NAME, "4", "4", "37.5%", "3", "0.82"], timeout=TIMEOUT_MS)
    expect(page.locator("#plan-phases li").last).to_have_text(phase)
    expect(page.locator("#plan-samples dt")).to_have_text([*sources])
    expect(page.locator("#plan-samples pre").first).to_contain_text("&'()*+,-./0123456789:;<=>?@ABC")
    assert_accessible(page, f"pretrain-{locale}")

    page.locator("button.strong").click()
    job = page.locator("#job").get_attribute("data-job", timeout=TIMEOUT_MS)
    params = bench.user.get(f"/v1/jobs/{job}").json()["spec"]["params"]
    assert (params["config"], params["phases"]) == (CONFIG, {"50": {"code": 1}})
