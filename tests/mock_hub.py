"""A Hugging Face hub on loopback that serves repository listings and files."""

import hashlib
import json
import re
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote, urlsplit

ROUTE = re.compile(r"(?:/api/models)?/(.+?)/(?:revision|resolve)/([^/]+)/?(.*)")


class MockHub(ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.repositories, self.tokens = {}, {}
        self.requests, self.downloads = [], []
        self.outages = 0
        """Number of requests that still fail."""
        self.before_download = lambda file: None

    def push(self, name, files, branch="main"):
        """Commit files, given as bytes by name, and return the commit."""
        commit = hashlib.sha1(repr(files).encode()).hexdigest()
        self.repositories.setdefault(name, {}).update(dict.fromkeys((branch, commit), (commit, files)))
        return commit


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.requests.append(self.path)
        status, headers, body = self.look_up(*map(unquote, ROUTE.fullmatch(urlsplit(self.path).path).groups()))
        self.send_response(status)
        for name, value in (headers | {"Content-Length": len(body)}).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(body)

    do_HEAD = do_GET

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
        return 200, {"X-Repo-Commit": commit, "ETag": f'"{hashlib.sha256(files[file]).hexdigest()}"'}, files[file]

    def log_message(self, *_):
        pass


@contextmanager
def serve_hub():
    with MockHub() as hub:
        thread = threading.Thread(target=hub.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield hub
        finally:
            hub.shutdown()
            thread.join()
