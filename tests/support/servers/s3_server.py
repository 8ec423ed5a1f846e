"""S3 servers for tests and benchmarks, and a proxy that injects faults in front of them.

SeaweedFS is a real object store, which `make tools` installs. moto is a Python imitation that needs no installation.
"""

import http.client
import json
import logging
import os
import random
import secrets
import socket
import ssl
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from workers.common.errors import StorageError
from workers.common.storage.config import S3Config, Timeouts
from workers.common.storage.multipart import connect

WEED = Path(__file__).resolve().parents[3] / ".tools/bin/weed"
LOOPBACK = "127.0.0.1"
BUCKET = "muster"
ACCESS_KEY = "MUSTERTESTACCESSKEY"
SECRET_KEY = "muster-test-secret-key"
START_SECONDS = 90
SERVERS = ("master", "volume", "filer", "s3")
GRPC_OFFSET = 10_000
"""Each server also listens this far above its HTTP port."""


@dataclass
class S3Server:
    """A running server with one bucket."""

    host: str
    port: int

    def config(self, prefix: str = "test") -> S3Config:
        url = f"s3://{BUCKET}/{prefix}".rstrip("/")
        endpoint = f"http://{self.host}:{self.port}"
        return S3Config(url, endpoint, access_key_id=ACCESS_KEY, secret_access_key=SECRET_KEY)

    def environment(self, prefix: str = "test") -> dict[str, str]:
        """Return the variables that make `muster up` or `muster configure` use this server."""
        config = self.config(prefix)
        keys = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}
        return keys | {"MUSTER_STORAGE": config.url, "MUSTER_STORAGE_ENDPOINT": config.endpoint}

    def job_variables(self) -> dict[str, str]:
        """Return the variables with which a job reads its own data from this server."""
        keys = {"AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}
        return keys | {"AWS_ENDPOINT_URL": f"http://{self.host}:{self.port}"}

    def connect(self):
        """Return a context manager for a botocore client, which is independent of the back end's obstore."""
        return connect(self.config(), Timeouts())

    def list_uploads(self, prefix: str = "") -> list[str]:
        """Return the keys, with the storage's prefix, of the incomplete multipart uploads."""
        with self.connect() as client:
            found = client.list_multipart_uploads(Bucket=BUCKET, Prefix=prefix)
        return sorted(upload["Key"] for upload in found.get("Uploads", ()))


@contextmanager
def run_moto(address: str = LOOPBACK) -> Iterator[S3Server]:
    """Run moto's S3 server in a thread. It checks no signatures."""
    from moto.moto_server.werkzeug_app import create_backend_app
    from moto.s3.models import s3_backends
    from werkzeug.serving import make_server

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    s3_backends.reset()  # all servers of a process share their objects
    app = create_backend_app("s3")
    lock = threading.Lock()

    def serve(environ, respond):
        with lock:  # moto's conditional puts and reads are not atomic
            return app(environ, respond)

    with _serve(make_server(address, 0, serve, threaded=True)) as port:
        server = S3Server(address, port)
        with server.connect() as client:
            client.create_bucket(Bucket=BUCKET)
        yield server


@contextmanager
def _serve(server) -> Iterator[int]:
    threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
    try:
        yield server.server_address[1]
    finally:
        server.shutdown()
        server.server_close()


@contextmanager
def run_seaweedfs(folder: Path, address: str = LOOPBACK) -> Iterator[S3Server]:
    """Run SeaweedFS on free ports of an address, with its data and its log in `folder`."""
    if not WEED.exists():
        raise FileNotFoundError(f"{WEED} is missing; run `make tools`")
    (folder / "data").mkdir(parents=True, exist_ok=True)
    identity = {
        "name": "muster",
        "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}],
        "actions": ["Admin", "Read", "Write", "List"],
    }
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    ports = _find_free_ports(address, len(SERVERS))
    command = [
        str(WEED),
        "server",
        "-dir=data",
        f"-ip={address}",
        f"-ip.bind={address}",
        "-master.telemetry=false",
        "-master.peers=none",
        "-master.volumeSizeLimitMB=1024",
        "-volume.max=100",
        "-volume.preStopSeconds=0",
        "-s3",
        "-s3.config=s3.json",
        "-s3.port.iceberg=0",
        *(f"-{name}.port={port}" for name, port in zip(SERVERS, ports, strict=True)),
    ]
    with (folder / "weed.log").open("ab") as log, tempfile.TemporaryDirectory(prefix="weed-") as temporary:
        environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "TMPDIR": temporary}
        process = subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)
        try:
            server = S3Server(address, ports[-1])
            _wait_until_writable(server, process, folder / "weed.log")
            yield server
        finally:
            process.kill()  # it takes more than 10 s to exit after SIGTERM
            process.wait()
            used = [*ports, *(port + GRPC_OFFSET for port in ports)]
            for path in [path for port in used for path in Path("/tmp").glob(f"seaweedfs-*-{port}.sock")]:
                path.unlink(missing_ok=True)


def _find_free_ports(address: str, count: int) -> list[int]:
    """Return free ports whose gRPC ports are free too, all below the range that the kernel assigns to clients."""
    ports = list[int]()
    with ExitStack() as stack:
        for port in random.SystemRandom().sample(range(12_000, 22_000), 200):
            with suppress(OSError):
                for each in (port, port + GRPC_OFFSET):
                    stack.enter_context(socket.create_server((address, each)))
                ports.append(port)
            if len(ports) == count:
                return ports
    raise OSError(f"cannot listen on {address}")


def _wait_until_writable(server: S3Server, process: subprocess.Popen, log: Path) -> None:
    deadline = time.monotonic() + START_SECONDS
    while process.poll() is None and time.monotonic() < deadline:
        with suppress(OSError, StorageError):
            socket.create_connection((server.host, server.port), 1).close()
            with server.connect() as client:
                if not client.list_buckets()["Buckets"]:
                    client.create_bucket(Bucket=BUCKET)
                for _ in range(2):  # once it has a volume, a new master delays writes until it is 15 s old
                    client.put_object(Bucket=BUCKET, Key="ready", Body=secrets.token_bytes(1 << 16))
                client.delete_object(Bucket=BUCKET, Key="ready")
            return
        time.sleep(0.1)
    raise RuntimeError(f"SeaweedFS did not start:\n{log.read_text()[-2000:]}")


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    headers: Message
    body: bytes = b""


@dataclass(frozen=True)
class Response:
    status: int
    content: bytes = b""
    headers: list[tuple[str, str]] = field(default_factory=list)


def build_error(status: int, code: str) -> Response:
    return Response(status, f"<Error><Code>{code}</Code></Error>".encode())


class FaultProxy(S3Server):
    """An HTTP proxy in front of a server. It is a context manager, and `fault` may be changed at any time.

    - "down": close each connection without a response.
    - "stalled": hold each request until the fault changes.
    - "slow": delay each request by `delay` seconds.
    - "503", "409": answer every request, or every conditional put, with that status.
    - "lose_put_response": forward each key's first put and first multipart completion, and drop the response.
    - "ignore_condition", "reject_condition": overwrite despite If-None-Match, or answer it with 400.

    If `remaining` is a number, the fault ends after that many requests have met it.
    """

    condition = "If-None-Match"
    """The header of a conditional put."""

    def __init__(self, server: S3Server, address: str = LOOPBACK) -> None:
        self.upstream = server
        self.fault = None
        self.delay = 1.0
        self.remaining = None
        self.requests: list[tuple[str, str]] = []
        """The method and the path of each request."""
        self.responded: list[tuple[str, str]] = []
        """The same for each request that the server has answered."""
        self.bytes_read = 0
        """The total size of the bodies of GET responses."""
        self._lost = set()
        self._lock = threading.Lock()
        self._stack = ExitStack()
        self._server = _ProxyServer((address, 0), _ProxyHandler)
        self._server.proxy = self
        super().__init__(address, self._server.server_address[1])

    def use_tls(self, context: ssl.SSLContext) -> None:
        """Serve HTTPS. Call this before entering the context."""
        self._server.socket = context.wrap_socket(self._server.socket, server_side=True)

    def __enter__(self):
        self._stack.enter_context(_serve(self._server))
        return self

    def __exit__(self, *_) -> None:
        self.fault = "down"  # also for the connections that clients keep open
        self._stack.close()

    def choose_fault(self, method: str, path: str, is_conditional: bool) -> str | None:
        """Record a request and return the fault that it meets."""
        with self._lock:
            self.requests.append((method, path))
            fault = self.fault
            if fault in ("409", "ignore_condition", "reject_condition") and not is_conditional:
                return None
            if fault == "lose_put_response":
                if not (method == "PUT" or (method == "POST" and "uploadId" in path)) or (method, path) in self._lost:
                    return None
                self._lost.add((method, path))
            if fault and self.remaining is not None:
                self.remaining -= 1
                if self.remaining == 0:
                    self.fault = None
                    self.remaining = None
            return fault

    def forward(self, request: Request) -> Response:
        """Return the server's response. The mocks in s3_vendors.py override this."""
        with closing(http.client.HTTPConnection(self.upstream.host, self.upstream.port)) as connection:
            connection.request(request.method, request.path, request.body or None, dict(request.headers))
            response = connection.getresponse()
            return Response(response.status, response.read(), response.getheaders())

    def count_read(self, size: int) -> None:
        with self._lock:
            self.bytes_read += size


class _ProxyServer(ThreadingHTTPServer):
    request_queue_size = 128


class _ProxyHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self) -> None:
        with suppress(ConnectionError):  # the client timed out or was killed
            super().handle()

    def log_message(self, *_) -> None:
        pass

    def relay(self) -> None:
        proxy = self.server.proxy
        size = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(size)
        fault = proxy.choose_fault(self.command, self.path, proxy.condition in self.headers)
        while fault == "stalled" and proxy.fault == "stalled":
            time.sleep(0.02)
        if fault == "slow":
            time.sleep(proxy.delay)
        errors = {
            "503": (503, "SlowDown"),
            "409": (409, "ConditionalRequestConflict"),
            "reject_condition": (400, "NotImplemented"),
        }
        if fault == "down" or len(body) < size:
            self.close_connection = True
        elif fault in errors:
            self._respond(build_error(*errors[fault]))
        else:
            self._forward(proxy, fault, body)

    do_GET = relay
    do_HEAD = relay
    do_PUT = relay
    do_POST = relay
    do_DELETE = relay

    def _forward(self, proxy: FaultProxy, fault: str | None, body: bytes) -> None:
        if fault == "ignore_condition":  # the header is signed and cannot be removed, so make the condition true
            with proxy.upstream.connect() as client:
                client.delete_object(Bucket=BUCKET, Key=self.path.removeprefix(f"/{BUCKET}/"))
        response = proxy.forward(Request(self.command, self.path, self.headers, body))
        if fault == "lose_put_response":
            self.close_connection = True
            return
        proxy.responded.append((self.command, self.path))
        proxy.count_read(len(response.content) if self.command == "GET" else 0)
        self._respond(response)

    def _respond(self, response: Response) -> None:
        self.send_response_only(response.status)
        length = str(len(response.content))
        for name, value in response.headers:
            if name.lower() == "content-length" and self.command == "HEAD":
                length = value
            elif name.lower() not in ("connection", "content-length", "transfer-encoding"):
                self.send_header(name, value)
        self.send_header("Content-Length", length)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(response.content)
