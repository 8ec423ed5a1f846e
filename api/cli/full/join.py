"""`muster join`: fetches a node's configuration from the API, and runs the node."""

import os
import re
import socket
import tempfile
import time
from pathlib import Path
from typing import Annotated

import typer

from api import VERSION
from api.cli import parsers
from api.cli.full.isolation_options import IsolationFlags, show_isolation
from api.cli.full.node_options import (
    LABEL_FILE,
    Cpus,
    Labels,
    check_cpus,
    check_ray_is_reachable,
    export_labels,
    load_labels,
    show_npu_warnings,
)
from api.cli.full.option_groups import expand_groups
from api.cli.full.starting import measure_log, wait_until_node_runs
from api.cli.login import Ca
from api.cli.render import sanitize
from api.cli.shell import command, err, home, out
from api.connection import Connection, MusterError, NotReachable, is_transient
from service.install import lifetime
from service.install.isolation import check_isolation
from service.install.joining import NodeConfig, Release, check_storage, save_node_config
from service.proxies import is_local_url
from service.settings import Settings, load_settings, read_credential
from workers.isolation.config import Isolation

TOKEN_VARIABLE = "MUSTER_JOIN_TOKEN"  # noqa: S105 - a variable name
RETRY_SECONDS = 2.0


class JoinClient(Connection):
    """A connection that is authenticated with a join token."""

    def fetch_config(self) -> NodeConfig:
        """Request this node's configuration."""
        name = os.environ.get("MUSTER_NODE_NAME") or socket.gethostname()
        body = {"name": name, "release": Release.detect(VERSION).model_dump()}
        return NodeConfig.model_validate(self._call("POST", "/v1/join", json=body))


@command
@expand_groups
def join(
    url: Annotated[str, typer.Argument(envvar="MUSTER_JOIN_URL", help="the API's URL")],
    token: Annotated[
        str | None, typer.Option(envvar=TOKEN_VARIABLE, help="a token from `muster join-token create`")
    ] = None,
    token_file: Annotated[
        Path | None, typer.Option(envvar="MUSTER_JOIN_TOKEN_FILE", help="a file that holds the token")
    ] = None,
    ca: Ca = None,
    cpus: Cpus = None,
    label: Labels = None,
    local: Annotated[
        Path | None, typer.Option(help="scratch directory for ranks (default: the temporary directory)")
    ] = None,
    timeout: Annotated[
        float, typer.Option(parser=parsers.duration, metavar="DURATION", help="how long to wait for the API")
    ] = 60,
    detach: Annotated[
        bool, typer.Option("--detach", help="run the node in the background; `muster down` stops it")
    ] = False,
    configure_only: Annotated[
        bool, typer.Option("--configure-only", help="exit after joining; `muster serve node` then runs the node")
    ] = False,
    *,
    isolating: IsolationFlags,
) -> None:
    """Add this machine to a cluster, and run its node. A restart needs no valid token."""
    url = _check_url(url)
    check_cpus(cpus)
    stored = _load_node_settings()
    if lifetime.pid_of(stored.home) is not None:
        if not (detach and stored.joined == url):
            raise ValueError(f"a node of {stored.joined} is already running in {stored.home}; `muster down` stops it")
        out.print("already up; to change options, run `muster down` first")
        return
    labels = export_labels(label, load_labels(stored.home))
    has_joined = stored.joined == url
    changes: dict[str, object] = {"joined": url, "cpus": stored.cpus if cpus is None else cpus}
    if local is not None:
        changes["local"] = local.absolute()
    settings = stored.model_copy(update=changes)
    secret = _read_token(token, token_file, is_required=not has_joined)
    config = _refresh_config(url, secret, ca) if has_joined else _fetch_config(url, secret, ca, timeout)
    settings = settings.model_copy(update={"isolation": _choose_isolation(isolating, stored, config)})
    check_isolation(settings)
    if config is None:
        settings.save()
    else:
        settings = settings.model_copy(update=config.model_dump(include={"ray_address", "hub", "ray_tls"}))
        check_ray_is_reachable(settings)
        check_storage(config)
        save_node_config(settings, config)
    if label is not None:
        (settings.home / LABEL_FILE).write_text(labels)
    out.print(sanitize(f"joined {url} (Ray at {settings.ray_address}, logs in {settings.logs})"))
    show_isolation(settings)
    show_npu_warnings()
    if not configure_only:
        _run_node(settings, is_detached=detach)


def _choose_isolation(flags: IsolationFlags, known: Settings, config: NodeConfig | None) -> Isolation | None:
    """Return the node's isolation, which begins with the cluster's options and then keeps its own."""
    if config is None:
        return flags.apply(known.isolation)
    current = None if config.isolation is None else known.isolation or config.isolation
    chosen = flags.apply(current)
    if (chosen is None) != (config.isolation is None):
        mode = "off" if config.isolation is None else "teams"
        raise ValueError(f"--isolation {flags.isolation}: the cluster has --isolation {mode}; change it there first")
    return chosen


def _run_node(settings: Settings, *, is_detached: bool) -> None:
    """Start the node's supervisor, which does not inherit the join token."""
    os.environ.pop(TOKEN_VARIABLE, None)
    if not is_detached:
        lifetime.note(settings.home, os.getpid())
        lifetime.exec_supervisor(settings.home, "--parts", "node")
    log_offset = measure_log(settings)
    wait_until_node_runs(settings, log_offset, lifetime.start_detached(settings.home, "--parts", "node"))


def _check_url(url: str) -> str:
    if not re.fullmatch(r"https?://[^\s/@?#]+(/[^\s?#]*)?", url):  # the value is not shown: it may be the token
        raise ValueError("URL must be the API's address, such as https://muster.example.org, without a user or query")
    return url.rstrip("/").removesuffix("/v1")


def _load_node_settings() -> Settings:
    """Return the settings of an earlier join, or the defaults. Raises ValueError for an installation's home."""
    folder = home()
    if not (folder / "settings.json").exists():
        return Settings(home=folder, local=Path(tempfile.gettempdir()))
    settings = load_settings(folder)
    if not settings.joined:
        raise ValueError(
            f"{folder} is the home directory of an installation; set MUSTER_HOME to a new directory for this node, "
            "or run `muster serve node` if the cluster shares this one"
        )
    return settings


def _read_token(token: str | None, file: Path | None, *, is_required: bool) -> str:
    """Return the join token, or an empty string if there is none and none is required."""
    if token and file is not None:
        raise ValueError(f"pass either --token ({TOKEN_VARIABLE}) or --token-file ({TOKEN_VARIABLE}_FILE), not both")
    if file is not None and (is_required or file.exists()):
        token = read_credential(file)
        if is_required and not token:
            raise ValueError(f"{file} is empty; write the output of `muster join-token create NAME` to it")
    token = (token or "").strip()
    if not re.fullmatch(r"[!-~]*", token):
        raise ValueError("the join token must be one line of printable ASCII; copy it again")
    if is_required and not token:
        raise ValueError(
            f"a join token is required; create one with `muster join-token create NAME`, and pass it in "
            f"{TOKEN_VARIABLE} or --token-file"
        )
    return token


def _refresh_config(url: str, token: str, ca: Path | None) -> NodeConfig | None:
    """Return the current configuration for a node that has joined before, or None to keep the stored one."""
    if not token:
        return None
    try:
        return _fetch_config(url, token, ca, 0)
    except (MusterError, NotReachable) as error:
        err.print(sanitize(f"note: using the stored configuration, because joining failed: {error}"))
        return None


def _fetch_config(url: str, token: str, ca: Path | None, timeout: float) -> NodeConfig:
    """Request the configuration, and retry for `timeout` seconds while the API is unavailable."""
    if url.startswith("http://") and not is_local_url(url):
        err.print("warning: without TLS, the join token, Ray's token and the storage keys travel in clear text")
    deadline = time.monotonic() + timeout
    is_first = True
    with JoinClient(url, token, ca) as client:
        while True:
            try:
                return client.fetch_config()
            except (MusterError, NotReachable) as error:
                if not is_transient(error) or time.monotonic() + RETRY_SECONDS > deadline:
                    raise
                if is_first:
                    err.print(sanitize(f"retrying for {timeout:g} s: {error}"))
            is_first = False
            time.sleep(RETRY_SECONDS)
