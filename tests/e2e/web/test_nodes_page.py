"""The cluster page's accelerators, labels, disks, hidden jobs and suspended jobs, in both languages."""

import pytest
from playwright.sync_api import expect

from service.clock import utc_now
from service.control.health.nodes import QUARANTINE, Cordon
from service.control.state.observation import Node
from service.store.disks import SCRATCH_KEY
from tests.support.e2e.served import assert_accessible, chromium, enter, served
from tests.support.fakes.device_tools import ASCEND_910B
from workers.common.messages.reason import Reason
from workers.common.wire.devices import DeviceStatus
from workers.host.telemetry import parse_npu_smi

pytestmark = [pytest.mark.browser, pytest.mark.slow]
TEXTS = {
    "en": ("failed", "Utilization 87% · Memory 58 of 64 GiB · 58 °C", "Other teams", "Suspended"),
    "zh-CN": ("故障", "利用率 87% · 显存 58 / 64 GiB · 58 °C", "其他团队", "已挂起"),
}
DISK_TEXTS = {
    "en": ("0 of 200 GiB free", "the scratch disk of node big is full"),
    "zh-CN": ("可用 0 / 200 GiB", "节点 big 的临时目录所在磁盘已满"),
}


def patch_response(page, path, change):
    def handle(route):
        body = page.bench.operator.get(path).json()
        change(body)
        route.fulfill(json=body)

    page.route(f"**{path}*", handle)


@pytest.mark.sample(1)
@pytest.mark.parametrize("locale", TEXTS)
def test_devices_and_labels_are_shown(tmp_path, locale):
    hidden = {"job": "", "name": "other teams", "ranks": 2, "resources": {"NPU": 2}, "cpu": None, "memory": None}
    devices = (
        *parse_npu_smi(ASCEND_910B.format(health="Critical")),
        DeviceStatus("gpu", None, detail="<b>no tool</b>"),
    )
    with served(tmp_path) as (bench, url), chromium() as browser:
        bench.submit()
        node = Node("a1", "big", {"CPU": 8.0, "NPU": 2.0}, labels={"rack": "r7"}, devices=devices)
        stores = bench.lead()
        stores.cordons.add([Cordon("a1", "big", QUARANTINE, Reason("a broken fan"))], stores.jobs.term, utc_now())
        stores.jobs.show_nodes([node], utc_now(), {"a1": {SCRATCH_KEY: (200 << 30, 0)}})
        bench.backend.disks.refresh()
        failed, usage, others, suspended = TEXTS[locale]
        page = enter(browser.new_page(locale=locale), bench.operator, url)
        page.bench = bench
        patch_response(page, "/v1/nodes", lambda body: body["items"][0]["jobs"].append(hidden))
        patch_response(page, "/v1/jobs", lambda body: body["jobs"][0].update(is_suspended=True))
        page.goto(f"{url}/cluster")
        device = page.locator("li", has_text="NPU 1 · 910B3")
        expect(device.locator(".pill")).to_have_text(failed)
        expect(device).to_contain_text(usage)
        expect(page.locator("li", has_text="GPU")).to_contain_text("<b>no tool</b>")
        expect(page.locator(".node")).to_contain_text("rack=r7")
        expect(page.locator(".node")).to_contain_text("a broken fan")
        expect(page.locator(".node li", has_text=others)).to_be_visible()
        expect(page.locator(".node a")).to_have_count(0)
        expect(page.locator("#waits li")).to_contain_text(suspended)
        expect(page.locator("#disks progress")).to_have_count(3)
        expect(page.locator("#disks")).to_contain_text(str(tmp_path / "storage"))
        for text in DISK_TEXTS[locale]:
            expect(page.locator("#disks > div").last).to_contain_text(text)
        page.locator("#joining summary").click()
        page.locator("#join-create").click()
        command = page.locator("#join-command")
        expect(command).to_contain_text(f" muster join {url}")
        token = command.inner_text().split()[0].removeprefix("MUSTER_JOIN_TOKEN=")
        assert bench.backend.identity.join_tokens.find(token)["created_by"] == "operator"
        assert 'id="joining"' not in bench.user.get("/cluster").text
        assert_accessible(page, f"nodes-{locale}")
