"""The outbox and the deliverer on both databases, with loopback receivers and an injected clock."""

import logging
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from datetime import timedelta
from itertools import pairwise

import pytest
import sqlalchemy as sa
from standardwebhooks import WebhookVerificationError
from structlog.testing import capture_logs

from service.control.lifecycle.draft import Decision
from service.control.state.job import GenerationState, Phase
from service.store import tables as t
from service.store.engine import reading, writing
from service.store.job_state.jobs import JobStore
from service.store.job_state.requests import RequestStore
from service.store.job_state.webhook_outbox import CLAIM_TIMEOUT, DeliveryOutbox, Outcome, enqueue_job_end
from service.store.job_state.webhooks import Webhook, WebhookStore
from service.store.lease import new_term
from service.store.tables.webhooks import deliveries, webhooks
from service.webhooks.deliverer import MAX_ATTEMPTS, Deliverer
from service.webhooks.encryption import Endpoint, encrypt_endpoint
from service.webhooks.formats import generate_secret
from tests.support.builders import NOW, at, job, live, spec
from tests.support.databases import Databases
from tests.support.eventually import eventually
from tests.support.servers.chat_bots import BOTS
from tests.support.servers.webhook_receiver import Receiver
from workers.common.messages.reason import MESSAGES, Reason, error_code

pytestmark = pytest.mark.slow
SECRET = generate_secret()
sqlite_only = pytest.mark.parametrize("database", [None], ids=["sqlite"])
"""For tests whose SQL the other tests already run on PostgreSQL."""


class Bench(Databases):
    def __init__(self, folder, url):
        super().__init__(folder, url)
        self.home = folder
        self.now = NOW
        self.store = WebhookStore(self.engine)
        self.outbox = DeliveryOutbox(self.engine)
        self.jobs = JobStore(self.engine, new_term(self.engine, "test", NOW))
        self.deliverer = self.new_deliverer()

    def new_deliverer(self):
        return Deliverer(self.outbox, self.store, self.home, lambda: self.now)

    def add(self, receiver, name="w1", team="default", events=("succeeded", "failed", "cancelled")):
        self.store.allow(receiver.url, NOW)
        encrypted = encrypt_endpoint(self.home, name, Endpoint(f"{receiver.url}/hook?token=hidden", SECRET))
        self.store.add(Webhook(name, team, encrypted, events, NOW, "user"))

    def add_bot(self, bot, format, secret="", language="en"):
        self.store.allow(bot.url, NOW)
        encrypted = encrypt_endpoint(self.home, "w1", Endpoint(bot.hook, secret))
        self.store.add(Webhook("w1", "default", encrypted, ["failed", "cancelled"], NOW, "user", format, language))

    def end(self, name="j1", phase=Phase.CANCELLED, **changes):
        RequestStore(self.engine).submit(name, spec(name="训练", params={"key": "private"}), NOW)
        before = self.jobs.load(name)
        ran = live(state=GenerationState.ENDED, live_at=at(0.5), ended_at=at(1))
        ended = replace(before.snapshot.job, **{"phase": phase, "reason": Reason("ended")} | changes)
        self.jobs.commit(before, Decision(ended, ran if phase is Phase.SUCCEEDED else None, ()), at(1))

    def deliver(self, *deliverers):
        for deliverer in deliverers or [self.deliverer]:
            deliverer.poll()
        for deliverer in deliverers or [self.deliverer]:
            for thread in deliverer.threads.values():
                thread.join()
        return self.rows()

    def rows(self):
        return self.store.list_deliveries("default", None, 100)[::-1]

    def execute(self, *statements):
        with writing(self.engine) as connection:
            for statement in statements:
                connection.execute(statement)

    def select(self, query):
        with reading(self.engine) as connection:
            return list(connection.scalars(query))

    def events(self):
        return self.select(sa.select(t.events.c.text_parts).where(t.events.c.kind == "WEBHOOK"))


@pytest.fixture
def bench(tmp_path, database):
    made = Bench(tmp_path, database)
    yield made
    made.close()


@pytest.fixture
def receiver():
    with Receiver() as server:
        yield server


def test_job_ends_are_signed_and_omit_private_fields(bench, receiver):
    bench.add(receiver)
    public = {"steps": 12, "step_counts": {"applied": 9, "skipped": 1, "overflowed": 2, "rolled_back": 0}}
    bench.end("j1", Phase.SUCCEEDED, step=12, result=public | {"evaluation": {"loss": float("nan")}, "ledger": "l"})
    bench.end("j2", Phase.FAILED, failure={"kind": "USER", "step": 3, "text": "private", "traceback": "private"})
    rows = bench.deliver()
    assert [(row["state"], row["outcome"]) for row in rows] == [("delivered", "HTTP 204")] * 2
    assert [request.headers["webhook-id"] for request in receiver.requests] == [row["id"] for row in rows]
    succeeded, failed = (request.verify(SECRET) for request in receiver.requests)
    assert succeeded == {
        "type": "job.succeeded",
        "timestamp": at(1).isoformat(),
        "data": {
            "id": "j1",
            "name": "训练",
            "team": "default",
            "owner": "user",
            "phase": "SUCCEEDED",
            "reason": "ended",
            "step": 12,
            "steps_total": 0,
            "result": public | {"evaluation": {"loss": None}},
            "failure": None,
            "created": NOW.isoformat(),
            "started": at(0.5).isoformat(),
            "ended": at(1).isoformat(),
            "sweep": None,
        },
    }
    assert (failed["type"], failed["data"]["failure"]) == ("job.failed", {"kind": "USER", "step": 3})
    assert b"private" not in receiver.requests[1].body
    with pytest.raises(WebhookVerificationError):
        receiver.requests[0].verify(generate_secret())


def test_each_subscribed_webhook_of_the_team_gets_one_row(bench, receiver):
    bench.execute(sa.insert(t.teams).values(name="other"))
    bench.end("earlier")
    bench.add(receiver, "w1")
    bench.add(receiver, "w2", events=["cancelled"])
    bench.add(receiver, "w3", events=["failed"])
    bench.add(receiver, "w4", team="other")
    bench.end("j1")
    with writing(bench.engine) as connection:
        enqueue_job_end(connection, job(Phase.CANCELLED), NOW)
        enqueue_job_end(connection, job(Phase.CANCELLED, id="j2", team="other"), NOW)
    assert sorted((row["webhook"], row["job"]) for row in bench.rows()) == [("w1", "j1"), ("w2", "j1")]
    assert [row["job"] for row in bench.store.list_deliveries("other", None, 9)] == ["j2"]
    bench.store.remove("default", "w2")
    bench.execute(sa.delete(t.teams).where(t.teams.c.name == "other"))
    assert bench.select(sa.select(deliveries.c.webhook)) == ["w1"]


@sqlite_only
def test_a_commit_that_fails_after_enqueueing_leaves_no_delivery(bench, receiver, monkeypatch):
    def enqueue_then_crash(*arguments):
        enqueue_job_end(*arguments)
        raise SystemExit

    bench.add(receiver)
    monkeypatch.setattr("service.store.job_state.jobs.enqueue_job_end", enqueue_then_crash)
    with pytest.raises(SystemExit):
        bench.end()
    assert (bench.rows(), bench.jobs.load("j1").snapshot.job.phase) == ([], Phase.WAITING)


@sqlite_only
def test_retries_back_off_and_end_with_a_job_event(bench, receiver, caplog):
    caplog.set_level(logging.INFO)
    receiver.status = 500
    bench.deliverer.draw_jitter = lambda: 0
    bench.add(receiver)
    bench.end()
    times = [NOW]
    with capture_logs() as logs:
        while (row := bench.deliver()[0])["state"] == "pending":
            assert bench.outbox.list_due_webhooks(row["next_attempt"] - timedelta(seconds=1)) == []
            assert bench.events() == []
            bench.now = row["next_attempt"]
            times.append(bench.now)
    delays = [(later - earlier).total_seconds() for earlier, later in pairwise(times)]
    assert delays == [5, 15, 45, 135, 405, 1215, 3645, 10935, 21600, 21600, 21600]
    assert (row["state"], row["attempts"], len(receiver.requests)) == ("failed", MAX_ATTEMPTS, MAX_ATTEMPTS)
    assert len({(request.headers["webhook-id"], request.body) for request in receiver.requests}) == 1
    assert [event["kind"] for event in bench.events()] == ["webhook_failed"]
    assert len(logs) == MAX_ATTEMPTS
    assert "hidden" not in f"{logs} {caplog.text} {bench.events()} {row}"


@sqlite_only
@pytest.mark.parametrize("format", BOTS)
def test_a_bot_gets_a_signed_message_within_its_limit_after_its_rate_limit(bench, format):
    secret = "SEC+/=bot" if format in ("feishu", "dingtalk") else ""
    with BOTS[format](secret) as bot:
        bench.add_bot(bot, format, secret, "zh")
        bench.end("j1", Phase.FAILED, reason=Reason.of("failed", outcome="USER", why="<@all> " + "错" * 9000))
        bot.is_limited = True
        [row] = bench.deliver()
        assert (row["state"], row["next_attempt"] >= at(60)) == ("pending", True)
        bot.is_limited = False
        bench.now = row["next_attempt"]
        assert bench.deliver()[0]["state"] == "delivered"
    [text] = bot.messages
    assert ("作业 训练 已失败" in text, MESSAGES["name_USER"][1] in text, "@" in text) == (True, True, False)


@sqlite_only
@pytest.mark.parametrize("format", ["feishu", "dingtalk", "wecom"])
def test_a_standard_payload_that_a_bot_rejects_with_http_200_fails(bench, format):
    with BOTS[format]() as bot:
        bench.add_bot(bot, "standard", SECRET)
        bench.end()
        [row] = bench.deliver()
    assert bot.requests[0].verify(SECRET)["type"] == "job.cancelled"
    assert (row["state"], error_code(row["outcome_parts"]), len(bench.events())) == ("failed", "webhook_rejected", 1)


def test_retry_after_delays_all_of_a_webhooks_pending_deliveries(bench):
    with BOTS["slack"]() as bot:
        bench.add_bot(bot, "slack")
        for number in range(3):
            bench.end(f"j{number}")
        bot.is_limited = True
        rows = bench.deliver()
        assert [row["attempts"] for row in rows] == [1, 0, 0]
        [retry_at] = {row["next_attempt"] for row in rows}
        assert at(60) < retry_at <= at(72)
        bot.is_limited = False
        bench.now = retry_at
        assert [row["state"] for row in bench.deliver()] == ["delivered"] * 3


def test_http_410_disables_a_webhook_until_a_test_succeeds(bench, receiver):
    receiver.status = 410
    bench.add(receiver)
    bench.end("j1")
    bench.end("j2")
    outcomes = [(row["state"], row["outcome_parts"]["kind"]) for row in bench.deliver()]
    assert outcomes == [("failed", "webhook_gone"), ("failed", "webhook_disabled")]
    assert (len(receiver.requests), len(bench.events())) == (1, 2)
    for receiver.status, is_disabled in [(500, True), (204, False)]:
        bench.store.enqueue_test("default", "w1", NOW)
        bench.deliver()
        assert [webhook.is_disabled for webhook in bench.store.list_webhooks("default")] == [is_disabled]
    bench.end("j3")
    assert bench.deliver()[-1]["state"] == "delivered"


def test_an_attempt_of_a_killed_deliverer_is_repeated(bench, receiver):
    bench.add(receiver)
    bench.end()
    lost = bench.outbox.claim("w1", NOW)
    assert (bench.deliver()[0]["state"], receiver.requests) == ("pending", [])
    bench.now += CLAIM_TIMEOUT
    receiver.status = 503
    [row] = bench.deliver()
    assert [request.headers["webhook-id"] for request in receiver.requests] == [lost.id]
    bench.outbox.record(lost, Outcome("failed", Reason("late")), bench.now)
    assert (bench.rows(), bench.events()) == ([row], [])


@pytest.mark.parametrize("days", [-400, 400])
def test_clock_jumps_neither_stall_nor_drop_a_delivery(bench, receiver, days):
    receiver.status = 503
    bench.add(receiver)
    bench.end()
    bench.deliver()
    bench.now += timedelta(days=days)
    assert [(row["state"], row["attempts"]) for row in bench.deliver()] == [("pending", 2)]


def test_concurrent_deliverers_send_each_delivery_once(bench, receiver):
    bench.add(receiver)
    for number in range(8):
        bench.end(f"j{number}")
    rows = bench.deliver(*(bench.new_deliverer() for _ in range(3)))
    assert {(row["state"], row["attempts"]) for row in rows} == {("delivered", 1)}
    assert sorted(request.headers["webhook-id"] for request in receiver.requests) == sorted(row["id"] for row in rows)


@pytest.mark.postgres
def test_removing_a_webhook_does_not_fail_a_concurrent_job_end(tmp_path, postgres, receiver):
    bench = Bench(tmp_path, postgres.fresh())
    bench.add(receiver)
    with ThreadPoolExecutor() as pool, writing(bench.engine) as connection:
        connection.execute(sa.delete(webhooks))
        ending = pool.submit(bench.end)
        eventually(lambda: bench.select(sa.text("SELECT pid FROM pg_locks WHERE NOT granted")))
    ending.result()
    assert bench.rows() == []
    bench.close()


def test_deliveries_outlive_a_deleted_job(bench, receiver):
    bench.add(receiver)
    with Receiver() as disallowed:
        bench.add(disallowed, "w2")
    bench.store.disallow(disallowed.url)
    bench.end()
    bench.execute(sa.delete(t.events), sa.delete(t.jobs))
    assert {row["webhook"]: row["state"] for row in bench.deliver()} == {"w1": "delivered", "w2": "failed"}
    assert receiver.requests[0].verify(SECRET)["data"]["id"] == "j1"


def test_removing_an_allowlist_entry_stops_pending_deliveries(bench, receiver):
    receiver.status = 503
    bench.add(receiver)
    bench.end()
    bench.now = bench.deliver()[0]["next_attempt"]
    bench.store.disallow(receiver.url)
    [row] = bench.deliver()
    assert (row["state"], row["outcome_parts"]["kind"], len(receiver.requests)) == ("failed", "webhook_not_allowed", 1)
    assert len(bench.events()) == 1


@sqlite_only
def test_a_slow_endpoint_does_not_delay_other_webhooks(bench, receiver):
    with Receiver() as slow:
        slow.gate.clear()
        bench.add(slow, "w1")
        bench.add(receiver, "w2")
        for count in (1, 2):
            bench.end(f"j{count}")
            eventually(lambda count=count: bench.deliverer.poll() or len(receiver.requests) == count, 2)
        assert len(eventually(lambda: slow.requests)) == 1
        slow.gate.set()
        assert [row["state"] for row in bench.deliver()] == ["delivered"] * 4


@sqlite_only
def test_a_delivery_waits_for_a_missing_encryption_key(bench, receiver, tmp_path_factory):
    bench.add(receiver)
    bench.end()
    [row] = bench.deliver(replace(bench.deliverer, home=tmp_path_factory.mktemp("other")))
    assert (row["state"], row["outcome_parts"]["kind"]) == ("pending", "webhook_undecryptable")
    bench.now = row["next_attempt"]
    assert bench.deliver()[0]["state"] == "delivered"


def test_a_test_is_attempted_once_and_can_be_pruned(bench, receiver):
    receiver.status = 404
    bench.add(receiver)
    assert bench.store.enqueue_test("default", "w1", NOW) == bench.store.enqueue_test("default", "w1", at(1))
    assert [(row["type"], row["state"]) for row in bench.deliver()] == [("webhook.test", "failed")]
    bench.outbox.prune(bench.now)
    assert len(bench.deliver()) == 1
    bench.outbox.prune(bench.now + timedelta(hours=1))
    assert bench.deliver() == []
