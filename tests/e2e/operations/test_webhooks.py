"""Webhooks on a real service: from the controller's commit to a verified request."""

import pytest

from tests.support.e2e.jobs import closed
from tests.support.eventually import eventually
from tests.support.servers.webhook_receiver import Receiver
from tests.support.service_fixture import Muster, invoke

pytestmark = pytest.mark.ray


def test_a_cancelled_job_is_reported(muster: Muster) -> None:
    client = muster.client
    with Receiver() as receiver, closed(muster):
        client.allow_webhook_prefix(receiver.url)
        webhook = client.add_webhook(f"{receiver.url}/hook?token=hidden-token", ["cancelled"])
        try:
            tested = invoke(muster.home, "webhook", "test", webhook["id"])
            assert tested.returncode == 0, tested.stdout + tested.stderr
            job = muster.submit()
            client.cancel(job)
            eventually(
                lambda: any(row["job"] == job and row["state"] == "delivered" for row in client.webhook_deliveries()),
                20,
            )
        finally:
            client.remove_webhook(webhook["id"])
            client.disallow_webhook_prefix(receiver.url)
    payloads = [request.verify(webhook["secret"]) for request in receiver.requests]
    assert [item["type"] for item in payloads if item["data"].get("id") == job] == ["job.cancelled"]
    logs = "".join(path.read_text() for path in (muster.home / "logs").glob("*.log"))
    assert webhook["id"] in logs
    assert "hidden-token" not in logs
    assert webhook["secret"] not in logs
