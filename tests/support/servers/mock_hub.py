"""A Hugging Face mirror on loopback, which relays the headers that point to another server's Xet storage."""

import hashlib
import json
import os
import re
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

from tests.support.servers.webhook_receiver import Receiver

ROUTE = re.compile(r"(?:/api/models|/api)?/(.+?)/(?:revision|resolve)/([^/]+)/?(.*)")
XET_TOKEN_PATH = "/api/xet-read-token"


class MockHub(ThreadingHTTPServer):
    def __init__(self, xet):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.xet = xet
        """Stands for Hugging Face's Xet servers, and refuses every request."""
        self.repositories = {}
        self.tokens = {}
        self.requests = []
        self.downloads = []
        self.outages = 0
        """Number of requests that still fail."""
        self.before_download = lambda file: None

    def push(self, name, files, branch="main"):
        """Commit files, given as bytes by name, and return the commit. A dataset's name is datasets/OWNER/NAME."""
        commit = hashlib.sha1(repr(files).encode()).hexdigest()
        self.repositories.setdefault(name, {}).update(dict.fromkeys((branch, commit), (commit, files)))
        return commit


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append(self.path)
        status, headers, body = self.route(urlsplit(self.path).path)
        self.send_response(status)
        for name, value in (headers | {"Content-Length": len(body)}).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET

    def route(self, path):
        if path == XET_TOKEN_PATH:
            expiry = 1 << 32
            headers = {
                "X-Xet-Cas-Url": self.server.xet.url,
                "X-Xet-Access-Token": "t",
                "X-Xet-Token-Expiration": expiry,
            }
            return 200, headers, json.dumps({"casUrl": self.server.xet.url, "accessToken": "t", "exp": expiry}).encode()
        match = ROUTE.fullmatch(path)
        return self.look_up(*map(unquote, match.groups())) if match else (404, {}, b"")

    def look_up(self, name, revision, file):
        hub = self.server
        if hub.outages:
            hub.outages -= 1
            return 503, {}, b""
        if name not in hub.repositories:
            return 401, {"X-Error-Code": "RepoNotFound"}, b""
        if revision not in hub.repositories[name]:
            return 404, {"X-Error-Code": "RevisionNotFound"}, b""
        commit, files = hub.repositories[name][revision]
        if not file:  # the listing of a gated repository is public
            siblings = [{"rfilename": path, "size": len(data)} for path, data in files.items()]
            return 200, {}, json.dumps({"id": name, "sha": commit, "siblings": siblings}).encode()
        if name in hub.tokens and self.headers["Authorization"] != f"Bearer {hub.tokens[name]}":
            return 401, {"X-Error-Code": "GatedRepo"}, b""
        if self.command == "GET":
            hub.before_download(file)
            hub.downloads.append(file)
        digest = hashlib.sha256(files[file]).hexdigest()
        headers = {"X-Repo-Commit": commit, "ETag": f'"{digest}"'}
        if file.endswith(".safetensors"):
            headers |= {"X-Xet-Hash": digest, "Link": f'<{hub.url}{XET_TOKEN_PATH}>; rel="xet-auth"'}
        return 200, headers, files[file]

    def log_message(self, *_):
        pass


@contextmanager
def serve_hub():
    with Receiver() as xet, MockHub(xet) as hub:
        xet.status = 403
        thread = threading.Thread(target=hub.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield hub
        finally:
            hub.shutdown()
            thread.join()


def replace_hub_variables(monkeypatch, **variables):
    """Replace this machine's Hugging Face variables, which would hide the library's defaults."""
    for name in [name for name in os.environ if name.startswith("HF_")]:
        monkeypatch.delenv(name)
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
