"""Webhook requests against loopback servers: redirects, timeouts, large responses and proxies."""

import time

import pytest

from service.webhooks.responses import classify_response
from service.webhooks.sender import MAX_BODY_BYTES, Response, WebhookRequest, send_request
from tests.support.builders import NOW
from tests.support.servers.webhook_receiver import Receiver
from workers.common.messages.reason import kind_of

pytestmark = pytest.mark.slow


@pytest.fixture
def receiver():
    with Receiver() as server:
        yield server


def post(url, timeout=10):
    request = WebhookRequest(f"{url}/hook?token=hidden", b"{}")
    response = send_request(request, timeout)
    result = isinstance(response, Response) and classify_response(response, "standard", request.url, "", NOW)
    reason = result.reason if result else response
    assert "hidden" not in reason
    return result and result.kind == "accepted", kind_of(reason)


@pytest.mark.parametrize("status", [302, 307])
def test_redirects_are_not_followed(receiver, status):
    receiver.status = status
    assert post(receiver.url) == (False, "webhook_redirect")
    assert [request.path for request in receiver.requests] == ["/hook?token=hidden"]


def stream_forever(head, chunk=b"x"):
    def respond(handler):
        handler.wfile.write(head)
        while True:
            handler.wfile.write(chunk)
            time.sleep(0.01)

    return respond


def test_the_timeout_covers_a_response_that_trickles(receiver):
    receiver.respond = stream_forever(b"HTTP/1.1 200 OK\r\nx-slow: ")
    assert post(receiver.url, timeout=0.3) == (False, "webhook_timeout")


def test_only_the_start_of_an_endless_body_is_read(receiver):
    receiver.respond = stream_forever(b"HTTP/1.1 200 OK\r\ncontent-encoding: gzip\r\n\r\n", b"x" * 10_000)
    assert send_request(WebhookRequest(receiver.url, b"{}"), 3600) == Response(200, b"x" * MAX_BODY_BYTES)


def test_the_status_counts_if_the_body_trickles_or_is_cut_off(receiver):
    receiver.respond = stream_forever(b"HTTP/1.1 200 OK\r\n\r\n")
    assert post(receiver.url, timeout=0.5) == (True, "webhook_status")
    receiver.respond = lambda handler: handler.wfile.write(b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n")
    assert post(receiver.url) == (True, "webhook_status")


def test_a_malformed_response_is_not_quoted(receiver):
    receiver.respond = lambda handler: handler.wfile.write(f"{handler.path}\r\n\r\n".encode())
    assert post(receiver.url) == (False, "webhook_request_error")


def test_tls_and_connection_errors_are_distinguished(receiver):
    receiver.finish_request = lambda connection, _: connection.recv(65536) and connection.sendall(b"not TLS\r\n")
    assert post(receiver.url.replace("http", "https")) == (False, "webhook_tls")
    receiver.finish_request = lambda connection, _: connection.recv(65536)  # as a load balancer without a back end
    assert post(receiver.url.replace("http", "https")) == (False, "webhook_unreachable")
    with Receiver() as closed:
        pass
    assert post(closed.url) == (False, "webhook_unreachable")


def test_only_remote_urls_use_the_proxy(receiver, monkeypatch):
    with Receiver() as proxy:
        monkeypatch.setenv("http_proxy", proxy.url)
        for name in ("no_proxy", "NO_PROXY", "all_proxy", "ALL_PROXY"):
            monkeypatch.delenv(name, raising=False)
        assert post(receiver.url) == (True, "webhook_status")
        assert (len(receiver.requests), proxy.requests) == (1, [])
        # The same loopback server, treated as remote.
        monkeypatch.setattr("service.webhooks.sender.is_local_url", lambda _: False)
        assert post(receiver.url) == (True, "webhook_status")
        assert [request.path for request in proxy.requests] == [f"{receiver.url}/hook?token=hidden"]
