"""A loopback HTTP server that records webhook requests and answers as the test specifies."""

import threading
from contextlib import suppress
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from standardwebhooks import Webhook


@dataclass(frozen=True)
class Received:
    path: str
    headers: dict[str, str]
    body: bytes

    def verify(self, secret):
        """Return the payload, verified by the specification's reference library."""
        return Webhook(secret).verify(self.body, self.headers)


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        headers = {name.lower(): value for name, value in self.headers.items()}
        self.server.requests.append(Received(self.path, headers, body))
        with suppress(ConnectionError):  # the sender closes the connection on a timeout or after the headers
            self.server.respond(self)

    do_GET = do_POST  # noqa: N815 - records a followed redirect

    def log_message(self, *_):
        pass


class Receiver(ThreadingHTTPServer):
    """Answers with `status` while `gate` is open. A test may replace `respond`."""

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests = []
        self.status = 204
        self.gate = threading.Event()
        self.gate.set()

    def respond(self, handler):
        self.gate.wait()
        handler.send_response(self.status)
        handler.send_header("location", f"{self.url}/redirected")
        handler.end_headers()

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.005,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.gate.set()
        self.shutdown()
        self.server_close()
