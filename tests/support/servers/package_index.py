"""Tiny wheels, and a password-protected package index on the loopback interface."""

import base64
import threading
import zipfile
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

PASSWORD = "hunter2-secret"


def build_wheel(folder, name, version, *requires, source=""):
    folder.mkdir(parents=True, exist_ok=True)
    info = f"{name}-{version}.dist-info"
    path = folder / f"{name}-{version}-py3-none-any.whl"
    dependencies = "".join(f"Requires-Dist: {item}\n" for item in requires)
    files = {
        f"{name}.py": f"VERSION = {version!r}\n{source}",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{dependencies}",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{file},,\n" for file in [*files, f"{info}/RECORD"])
    with zipfile.ZipFile(path, "w") as wheel:
        for file, text in files.items():
            wheel.writestr(file, text)
    return path


class Handler(SimpleHTTPRequestHandler):
    def send_head(self):
        if self.server.error:
            return self.send_error(self.server.error)
        if self.headers["Authorization"] != "Basic " + base64.b64encode(f"me:{PASSWORD}".encode()).decode():
            return self.send_error(401)
        return super().send_head()

    def log_message(self, *_):
        pass


class Index(ThreadingHTTPServer):
    error = None
    """An HTTP status with which to answer every request."""

    def __init__(self, folder):
        super().__init__(("127.0.0.1", 0), partial(Handler, directory=folder))
        self.folder = folder
        self.url = f"http://me:{PASSWORD}@127.0.0.1:{self.server_port}/"

    def publish(self, name, version, *requires):
        return build_wheel(self.folder / name, name, version, *requires)


@contextmanager
def serve_index(folder):
    with Index(folder) as index:
        threading.Thread(target=index.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield index
        finally:
            index.shutdown()
