"""An API server for installed wheels, and the SDK's contract suite against it."""

import shutil
import threading
from contextlib import contextmanager

import uvicorn

from service.install.home import free_port
from service.settings import ROOT
from tests.support.api.bench import Bench
from tests.support.api.two_jobs import add_two_jobs
from tests.support.eventually import eventually
from tests.support.light_client import Laptop


@contextmanager
def serve_bench(folder):
    port = free_port()
    folder.mkdir()
    bench = Bench(folder, host=f"127.0.0.1:{port}")
    server = uvicorn.Server(uvicorn.Config(bench.app, port=port, log_level="warning"))
    thread = threading.Thread(target=server.run, daemon=True)
    thread.start()
    try:
        eventually(lambda: server.started, 20)
        yield bench
    finally:
        server.should_exit = True
        thread.join()
        bench.close()


def check_sdk_contract(venv, folder):
    """Run the suite in a virtual environment, beside user modules that are named like Muster's packages."""
    shutil.copy(ROOT / "tests/support/sdk_contract.py", folder)
    for name in ("api", "service", "workers"):
        (folder / f"{name}.py").touch()
    with serve_bench(folder / "home") as bench:
        add_two_jobs(bench)
        Laptop(venv, folder, f"http://{bench.host}", "o" * 64).run_script("sdk_contract.py")
