"""Webhook management through the CLI, the SDK and the REST API. Only loopback receivers are contacted."""

import json

import pytest
from typer.testing import CliRunner

from api.cli.__main__ import app
from api.client import Client, MusterError
from service.store.access.secret_key import KEY_FILE
from service.store.job_state.webhook_outbox import DeliveryOutbox
from service.store.job_state.webhooks import MAX_WEBHOOKS_PER_TEAM
from service.webhooks.deliverer import Deliverer
from tests.support.servers.chat_bots import DingTalk
from tests.support.servers.webhook_receiver import Receiver

pytestmark = pytest.mark.slow
PREFIX = "https://ci.example/hooks"
URL = f"{PREFIX}/a?token=hidden"
PATH = "/v1/teams/default/webhooks"


@pytest.fixture
def client(bench):
    made = Client("http://127.0.0.1", "unused")
    made.close()
    made._http = bench.operator
    return made


@pytest.fixture
def run(client, monkeypatch):
    monkeypatch.setattr("api.cli.webhooks.connect", lambda: client)
    return lambda *arguments, input=None: CliRunner().invoke(app, ["webhook", *arguments], input)


def test_a_url_is_refused_until_an_operator_allows_it(bench, run):
    refused = run("add", URL)
    assert refused.exit_code == 3
    assert "muster webhook allow https://ci.example" in " ".join(refused.output.split())
    assert "hidden" not in refused.output
    assert bench.user.post("/v1/webhook-allowlist/allow", json={"prefix": PREFIX}).status_code == 403
    assert run("allow", "HTTPS://ci.example:443/hooks/").output == run("allow", PREFIX).output == f"{PREFIX}\n"
    assert run("add", URL, "--on", "failed, Succeeded").exit_code == 0
    assert run("disallow", "https://ci.example").exit_code == 3
    assert run("disallow", f"{PREFIX}/").exit_code == 0
    assert json.loads(run("allowed", "--json").output) == []
    [row] = json.loads(run("list", "--json").output)
    assert (row["url"], row["events"], row["is_allowed"]) == (URL, ["succeeded", "failed"], False)


def test_the_secret_is_shown_once_and_stored_encrypted(bench, client, run):
    client.allow_webhook_prefix(PREFIX)
    added = client.add_webhook(URL)
    assert added["secret"] not in bench.operator.get(PATH).text
    stored = b"".join(path.read_bytes() for path in bench.backend.home.glob("muster.db*"))
    assert added["id"].encode() in stored
    assert added["secret"].encode() not in stored
    assert b"hidden" not in stored
    (bench.backend.home / KEY_FILE).unlink()
    assert [row["url"] for row in client.webhooks()] == [None]
    assert added["id"] in run("list").output
    assert [run("remove", added["id"]).exit_code for _ in range(2)] == [0, 3]


@pytest.mark.parametrize(("team", "role", "status"), [("default", "member", 403), ("other", "admin", 404)])
def test_only_team_admins_see_or_change_webhooks(bench, client, team, role, status):
    client.allow_webhook_prefix(PREFIX)
    webhook = client.add_webhook(URL)["id"]
    caller = bench.member("ada", team, role)
    responses = [
        caller.get(PATH),
        caller.get(f"{PATH}/deliveries"),
        caller.post(PATH, json={"url": URL}),
        caller.post(f"{PATH}/{webhook}/test"),
        caller.delete(f"{PATH}/{webhook}"),
    ]
    admin = bench.member("lin", "other", "admin")
    assert admin.get("/v1/teams/other/webhooks").json() == {"items": []}
    assert [response.status_code for response in responses] == [status] * 5
    assert admin.delete(f"/v1/teams/other/webhooks/{webhook}").status_code == 404
    assert admin.post(f"/v1/teams/other/webhooks/{webhook}/test").status_code == 404
    assert len(client.webhooks()) == 1


def test_invalid_requests_are_refused(bench, client):
    client.allow_webhook_prefix(PREFIX)
    for body, field in [
        ({"url": URL, "events": []}, "events"),
        ({"url": URL, "events": ["done"]}, "events"),
        ({"url": "https://ada:hidden@ci.example/hooks"}, "url"),
        ({"url": URL + "a" * 100_000}, "url"),
        ({"url": URL, "format": "teams"}, "format"),
        ({"url": URL, "language": "fr"}, "language"),
        ({"url": URL, "secret": "hidden"}, "secret"),
        ({"url": URL, "format": "wecom", "secret": "hidden"}, "secret"),
        *(({"url": URL, "format": "feishu", "secret": text}, "secret") for text in ("", "a hidden", "hidden" * 99)),
    ]:
        response = bench.operator.post(PATH, json=body)
        assert (response.status_code, response.json()["errors"][0]["field"][: len(field)]) == (422, field)
        assert "hidden" not in response.text
    assert bench.operator.post("/v1/teams/unknown/webhooks", json={"url": URL}).status_code == 404
    with pytest.raises(MusterError, match="no webhook"):
        client.remove_webhook("..")
    statuses = [bench.operator.post(PATH, json={"url": URL}).status_code for _ in range(MAX_WEBHOOKS_PER_TEAM + 1)]
    assert statuses == [201] * MAX_WEBHOOKS_PER_TEAM + [409]


@pytest.fixture
def delivering(bench, client, monkeypatch):
    deliverer = Deliverer(DeliveryOutbox(bench.engine), bench.backend.webhooks, bench.backend.home, lambda: bench.now)
    list_deliveries = client.webhook_deliveries
    monkeypatch.setattr(client, "webhook_deliveries", lambda *filters: deliverer.poll() or list_deliveries(*filters))
    monkeypatch.setattr("api.cli.webhooks.POLL_SECONDS", 0.02)


def test_a_bots_url_selects_its_format(client):
    client.allow_webhook_prefix("https://open.larksuite.com")
    url = "https://open.larksuite.com/open-apis/bot/v2/hook/x"
    detected = client.add_webhook(url, secret="hidden")
    chosen = client.add_webhook(url, format="standard")
    assert (detected["format"], detected["secret"], chosen["format"]) == ("feishu", "", "standard")
    assert "hidden" not in str(client.webhooks())


@pytest.mark.usefixtures("delivering")
def test_the_test_command_shows_a_bots_reason(client, run):
    with DingTalk("SECright") as bot:
        client.allow_webhook_prefix(bot.url)
        options = ("--format", "dingtalk", "--language", "zh", "--ask-secret")
        typed = ("SECwrong\n", "\N{BYTE ORDER MARK}SECright \r\n")
        added = [run("add", bot.hook, *options, input=text).output for text in typed]
        wrong, right = (run("test", output.split()[2]) for output in added)
    assert (wrong.exit_code, "310000" in wrong.output, "sign not match" in wrong.output) == (1, True, True)
    assert (right.exit_code, ["测试消息" in text for text in bot.messages]) == (0, [True])
    assert not [word for word in ("hidden", "SEC") if word in f"{added} {wrong.output}"]


@pytest.mark.usefixtures("delivering")
def test_the_test_command_reports_the_outcome(client, run):
    with Receiver() as receiver:
        client.allow_webhook_prefix(receiver.url)
        added = json.loads(run("add", receiver.url, "--json").output)
        assert run("test", added["id"], "--timeout", "0").exit_code == 1
        assert run("test", added["id"]).exit_code == 0
        receiver.status = 410
        failed = run("test", added["id"])
    assert (failed.exit_code, "HTTP 410" in failed.output) == (1, True)
    assert [row["is_disabled"] for row in client.webhooks()] == [True]
    assert "disabled" in run("list").output
    assert [request.verify(added["secret"])["type"] for request in receiver.requests] == ["webhook.test"] * 2
    assert [row["state"] for row in json.loads(run("deliveries", "--json").output)] == ["failed", "delivered"]
    assert run("deliveries", added["id"], "-n", "1").output.count("webhook.test") == 1
