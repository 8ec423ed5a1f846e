"""Chat messages, format detection and the classification of responses. No request is sent."""

import json
from datetime import timedelta
from email.utils import format_datetime

import pytest

from service.store.job_state.webhook_outbox import DeliveryAttempt
from service.webhooks.chat_text import MAX_TEXT_BYTES, render_event
from service.webhooks.deliverer import MAX_DELAY, decide_outcome
from service.webhooks.formats import detect_format
from service.webhooks.responses import classify_response
from service.webhooks.sender import Response
from tests.support.builders import NOW, at
from workers.common.messages.reason import MESSAGES, Reason, error_code, parts_of

URL = "https://relay.example/hook/path-token?key=query%2Btoken"
JOB = {
    "id": "j1",
    "name": "save",
    "team": "save",
    "owner": "ada",
    "step": 40,
    "steps_total": 40,
    "result": None,
    "started": NOW.isoformat(),
    "ended": at(3725).isoformat(),
}


def render(reason, language="en", event="job.failed", **changes):
    return render_event({"type": event, "data": JOB | {"reason": str(reason)} | changes}, parts_of(reason), language)


def classify(status, body=b"", format="standard", url=URL, retry_after=""):
    response = Response(status, body if isinstance(body, bytes) else json.dumps(body).encode(), retry_after)
    return classify_response(response, format, url, "bot-secret", NOW)


def test_a_message_summarizes_the_job_in_either_language():
    result = {"evaluation": {"loss": 0.123456789, "diverged": None}}
    assert render(Reason.of("done"), "en", "job.succeeded", result=result).splitlines() == [
        "Muster: job save succeeded",
        "Job j1, team save, owner ada",
        "Steps: 40 of 40",
        "Duration: 1 h 2 min 5 s",
        f"Status: {MESSAGES['done'][0]}",
        "Evaluation: loss 0.123457",
    ]
    title, names, *_, status = render(Reason.of("failed", outcome="USER", why="{why}"), "zh").splitlines()
    assert "作业 save 已失败" in title
    assert "团队 save" in names
    assert MESSAGES["name_USER"][1] in status
    assert status.endswith("{why}")


def test_a_message_names_the_winner_of_a_sweep_or_why_it_has_none():
    counts = {"finished": 1, "stopped": 7, "failed": 1}
    sweep = {"id": "sweep-1", "metric": "eval_loss", "trial_counts": counts, "created": NOW.isoformat()}
    won = sweep | {"winner": {"job": "j1", "trial": 4, "score": 3e-8}}
    assert render(Reason.of("sweep_decided"), "en", "sweep.succeeded", **won).splitlines() == [
        "Muster: sweep save succeeded",
        "Sweep sweep-1, team save, owner ada",
        "Trials: 1 finished, 7 stopped, 1 failed",
        "Duration: 1 h 2 min 5 s",
        "Winner: trial 4, job j1, eval_loss 3e-08",
    ]
    assert render("", "zh", "sweep.succeeded", **won).endswith("试验 4，作业 j1，eval_loss 3e-08")
    title, *_, status = render(
        Reason.of("sweep_no_finalist", name="save"), "zh", "sweep.failed", **sweep, winner=None
    ).splitlines()
    assert "超参搜索 save 已失败" in title
    assert "没有试验以有限的 save 完成" in status


def test_a_job_that_never_started_and_an_unknown_code_still_give_a_message():
    reason = Reason("from another release", {"kind": "unknown", "values": {}})
    lines = render(reason, "zh", "job.cancelled", started=None, steps_total=0).splitlines()
    assert lines[2:] == ["Status: from another release"]


@pytest.mark.parametrize(
    "active",
    [
        "<!channel>",
        "<@U1>",
        '<at user_id="all">',
        "@all",
        "&lt;",
        "https://",
        "example.com",
        "例子.中国",
        "10.0.0.1",
        "\n\n",
        "\x1b",
        "\N{RIGHT-TO-LEFT OVERRIDE}",
        "\ud800",
    ],
)
def test_user_text_forms_no_mention_link_or_line(active):
    text = render(f"a {active} b", name=f"a {active}", owner=active)
    assert active not in text
    assert len(text.splitlines()) == 5


def test_ordinary_text_is_unchanged_and_long_text_is_cut_between_characters():
    assert render("loss is 0.25: a & b. Retry").endswith("loss is 0.25: a & b. Retry")
    for padding in range(3):
        text = render("x" * padding + "错" * 2000)
        assert MAX_TEXT_BYTES - 3 < len(text.encode()) <= MAX_TEXT_BYTES
        assert text.endswith("错…")


@pytest.mark.parametrize(
    ("url", "format"),
    [
        ("https://hooks.slack.com/services/T/B/x", "slack"),
        ("https://hooks.slack.com/triggers/T/1/x", "standard"),
        ("https://open.feishu.cn/open-apis/bot/v2/hook/x", "feishu"),
        ("https://open.larksuite.com/open-apis/bot/v2/hook/x", "feishu"),
        ("https://oapi.dingtalk.com/robot/send?access_token=x", "dingtalk"),
        ("https://qyapi.weixin.qq.com/cgi-bin/webhook/send?key=x", "wecom"),
        ("https://ci.example/robot/send", "standard"),
    ],
)
def test_the_default_format_follows_the_url(url, format):
    assert detect_format(url) == format


@pytest.mark.parametrize(
    ("status", "body", "format", "kind", "code"),
    [
        (200, {"code": 200, "msg": "ok"}, "standard", "accepted", "webhook_status"),
        (200, {"code": 20000, "msg": "ok"}, "standard", "accepted", "webhook_status"),
        (200, {"errcode": 200, "errmsg": "ok"}, "standard", "accepted", "webhook_status"),
        pytest.param(200, b"[" * 16000, "standard", "accepted", "webhook_status", id="nested"),
        (401, {"errcode": 1, "errmsg": "no"}, "standard", "transient", "webhook_rejected"),
        (200, {"StatusCode": 0}, "feishu", "accepted", "webhook_status"),
        (200, {"StatusCode": 0, "code": 230001, "msg": "no"}, "feishu", "rejected", "webhook_rejected"),
        (200, {"code": 19024}, "feishu", "transient", "webhook_unconfirmed"),
        (400, {"code": 9499, "msg": "too many request"}, "feishu", "transient", "webhook_rejected"),
        (200, {"errcode": -1, "errmsg": "busy"}, "wecom", "transient", "webhook_rejected"),
        (200, {"errcode": 130101, "errmsg": "send too fast"}, "dingtalk", "transient", "webhook_rejected"),
        (200, b"<html>Sign in</html>", "dingtalk", "transient", "webhook_unconfirmed"),
        (200, b"\n<html>Sign in</html>", "slack", "transient", "webhook_unconfirmed"),
        (404, b"no_service", "slack", "rejected", "webhook_slack_error"),
        (500, b"rollup_error", "slack", "transient", "webhook_slack_error"),
        (410, b"channel_is_archived", "slack", "gone", "webhook_slack_error"),
        (404, b"private_output", "standard", "transient", "webhook_status"),
    ],
)
def test_responses_are_classified(status, body, format, kind, code):
    result = classify(status, body, format)
    assert (result.kind, error_code(result.reason.parts)) == (kind, code)


def test_a_standard_webhook_with_a_bots_url_gets_that_services_reason():
    result = classify(400, b"no_text", url="https://hooks.slack.com/services/T/B/x")
    assert (result.kind, "no_text" in result.reason, "--format" in result.reason) == ("rejected", True, True)


def test_a_quoted_error_is_short_and_has_no_credentials():
    text = f"bad\x00\x1b\ud800 {URL} path-token query+token query%2Btoken bot-secret " + "x" * 9000
    reason = classify(200, {"errcode": 1, "errmsg": text}, "wecom").reason
    assert ("bad" in reason, reason.isprintable(), len(reason) < 400) == (True, True, True)
    assert not [word for word in ("token", "secret") if word in f"{reason} {reason.parts}"]


@pytest.mark.parametrize(
    ("header", "seconds"),
    [
        ("120", 120),
        (format_datetime(at(120)), 120),
        ("1", 5),
        (format_datetime(at(-9)), 5),
        ("", 5),
        ("-3", 5),
        ("soon", 5),
        ("9" * 12, MAX_DELAY.total_seconds()),
        ("9" * 99, 5),
    ],
)
def test_retry_after_extends_the_backoff_and_jitter_never_shortens_it(header, seconds):
    attempt = DeliveryAttempt("m1", "w1", "j1", 1, "{}", None, b"", "standard", "en", False)
    result = classify(503, retry_after=header)
    delays = [decide_outcome(attempt, result, NOW, jitter).retry_at - NOW for jitter in (0, 1)]
    assert delays == [timedelta(seconds=seconds), timedelta(seconds=seconds) * 1.2]
