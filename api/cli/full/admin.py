"""CLI commands for operators: service setup and lifecycle."""

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from threading import Thread
from typing import Annotated, Any, get_args

import typer

from api.cli import parsers
from api.cli.full.address_options import apply_tls_options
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
from api.cli.full.option_groups import ServiceFlags, StorageFlags, expand_groups
from api.cli.full.progress import build_progress
from api.cli.full.starting import measure_log, wait_until_ready
from api.cli.render import describe_interrupted_jobs
from api.cli.shell import ACTIVE_PHASES, UNREACHABLE, command, err, fail, home, out, suggest
from api.client import Client, ListedJob, MusterError, NotReachable
from api.connection import drop_none
from api.credentials import URL, find_credentials
from service.install import lifetime
from service.install.commands import Part
from service.install.copies import refuse_second_service, require_independent
from service.install.database_check import check_server
from service.install.home import check_database, create_home, is_free, make_writable, prepare
from service.install.isolation import check_isolation
from service.install.secret_files import check_secrets, link_secrets
from service.install.storage_setup import StorageOptions, build_config, configure_storage, report_as_unsupported
from service.presence import find_live_host, read_other_host, refuse_launch_home, refuse_second_host
from service.settings import Settings, find_temporary_folder, load_original, load_settings
from workers.common.jobfolder.names import did_you_mean
from workers.common.storage.config import CONFIG_FILE, load_config

MAX_ANSWER_SECONDS = 3.0
"""Timeout for the job listing in `down`, because the API may be hung."""
MAX_JOBS_COUNTED = 10_000
TEMPORARY = Path(find_temporary_folder())
Database = Annotated[
    str | None,
    typer.Option(parser=parsers.database, help="postgresql://... URL (default: SQLite, whose contents are migrated)"),
]


@command
@expand_groups
def up(
    cpus: Cpus = None,
    database: Database = None,
    *,
    flags: ServiceFlags,
    s3: StorageFlags,
    isolating: IsolationFlags,
    local: Annotated[Path | None, typer.Option(help="directory for the scratch files of ranks")] = None,
    label: Labels = None,
    foreground: Annotated[bool, typer.Option(help="stay in the foreground; SIGTERM or Ctrl-C saves the jobs")] = False,
) -> None:
    """Start Muster on this machine. Omitted options keep their previous values."""
    folder = home()
    refuse_second_host(folder)
    if lifetime.pid_of(folder) is not None:
        isolation = load_settings(folder).isolation
        if isolating.apply(isolation) != isolation:
            raise ValueError("Muster is running with other isolation settings; run `muster down` first")
        out.print(f"already up: {load_settings(folder).url}; to change options, run `muster down` first")
        return
    if lifetime.is_serving(_load_stored_settings()):
        raise ValueError(f"`muster serve` is running in {folder}; stop it first, or set another MUSTER_HOME")
    flags = replace(flags, port=_choose_port(flags.port, flags.listen))
    node_labels = export_labels(label, load_labels(folder))
    wanted = _merge_settings(
        flags, isolating, cpus=cpus, database=database, ray_address="", local=local and local.absolute()
    )
    with report_as_unsupported():
        require_independent(wanted, runs_ray=True)
    if problem := make_writable(folder):
        err.print(f"warning: {problem}, for example with `muster storage usage` and `muster delete`")
    check_isolation(wanted)
    # The service waits for its known database, as after a reboot. A new one is more likely to be mistyped.
    settings = _prepare_home(wanted, s3.options, allows_outage=wanted.database == _load_stored_settings().database)
    show_isolation(settings)
    show_npu_warnings()
    if label is not None:
        (folder / LABEL_FILE).write_text(node_labels)
    log_offset = measure_log(settings)
    if foreground:
        lifetime.note(folder, os.getpid())
        lifetime.exec_supervisor(folder, lifetime.SAVE_OPTION)
    lifetime.start_detached(folder)
    wait_until_ready(settings, log_offset)
    text = f"Muster is up: {settings.url}  (home {folder}, tokens in *.token, logs in logs/)"
    out.print(text + (f"\npublic URL: {settings.public_url}" if settings.public_url else ""))
    _note_other_service(settings)
    suggest("`muster finetune MODEL DATA`, `muster example` for your own code, or `muster open` for the web UI")


def _note_other_service(settings: Settings) -> None:
    """Tell the user if MUSTER_URL or a stored login directs other commands away from the local service."""
    with suppress(ValueError):  # the next command that connects reports the incomplete credentials
        credentials = find_credentials(os.environ)
        if not credentials or credentials[0].rstrip("/") in (settings.url, settings.public_url):
            return
        remedy = f"unset {URL}" if os.environ.get(URL) else f"set MUSTER_HOME={settings.home} or run `muster logout`"
        err.print(f"note: other commands use {credentials[0]}; to use this service, {remedy}")


@command
def down() -> None:
    """Stop Muster. At the next `muster up`, jobs resume from checkpoints. A script without one is rerun."""
    folder = home()
    refuse_second_host(folder, "stop it there")
    pid = lifetime.pid_of(folder)
    if pid is None:
        out.print("not up")
        return
    # A joined node drains its ranks, and their jobs continue on other nodes.
    is_node = (folder / "settings.json").exists() and load_settings(folder).joined
    jobs = [] if is_node else _fetch_active_jobs(folder)
    instances = 0 if is_node or jobs is None else _count_instances(folder)
    if not lifetime.stop(pid):
        fail(f"the supervisor (process {pid}) did not exit", UNREACHABLE)
    out.print("down")
    if instances:
        err.print(
            f"warning: {instances} instance(s) of node autoscaling keep running at the provider; "
            "to release them, run `muster up` and `muster autoscaling --max-workers 0`"
        )
    if text := describe_interrupted_jobs(jobs):
        err.print(text)


def _count_instances(folder: Path) -> int:
    """Return the number of instances that the autoscaler manages."""
    with suppress(MusterError, NotReachable, OSError, ValueError, KeyError):  # an earlier release lists none
        if load_settings(folder).autoscaler is not None:
            with Client.of_home(folder) as client:
                return sum(item["state"] != "orphaned" for item in client.autoscaling()["instances"])
    return 0


def _fetch_active_jobs(folder: Path) -> list[ListedJob] | None:
    """Return the unfinished jobs, or None if the API does not respond in time."""
    responses: list[list[ListedJob]] = []

    def ask() -> None:
        with suppress(MusterError, NotReachable, OSError, ValueError), Client.of_home(folder) as client:
            responses.append(client.jobs(phase=ACTIVE_PHASES, limit=MAX_JOBS_COUNTED))

    asking = Thread(target=ask, daemon=True)
    asking.start()
    asking.join(MAX_ANSWER_SECONDS)
    return responses[0] if responses else None


@command
@expand_groups
def configure(
    ray: Annotated[str, typer.Option(parser=parsers.ray, help="address of the Ray head, HOST:PORT")],
    database: Annotated[
        str,
        typer.Option(parser=parsers.database, envvar=lifetime.DATABASE_VARIABLE, help="database URL, postgresql://..."),
    ],
    *,
    flags: ServiceFlags,
    s3: StorageFlags,
    isolating: IsolationFlags,
    local: Annotated[Path, typer.Option(help="node-local scratch directory for ranks")] = TEMPORARY,
    secrets: Annotated[
        Path | None, typer.Option(help="directory with the tokens and keys, for machines that share no home directory")
    ] = None,
    force: Annotated[bool, typer.Option("--force", help="change the settings of a running installation")] = False,
) -> None:
    """Prepare the home directory of a multi-node cluster's control plane. Then run `muster serve`."""
    wanted = _merge_settings(flags, isolating, ray_address=ray, database=database, local=local)
    stored = _load_stored_settings()
    changed = ", ".join(_list_changes(stored, wanted, s3.options))
    if changed and not force and (running := _describe_running(stored)):
        raise ValueError(
            f"{running}, and this would change its settings: {changed}. "
            "Stop it first, set another MUSTER_HOME, or pass --force and restart all of its processes"
        )
    existed = (wanted.home / "settings.json").exists()
    if secrets is not None:
        link_secrets(wanted.home, secrets)
    settings = _prepare_home(wanted, s3.options, allows_outage=True)  # a pod may start during an outage
    if secrets is not None and not (settings.home / CONFIG_FILE).exists():
        err.print(f"note: without --storage, every machine must mount the same {settings.storage}")
    if changed and existed:
        err.print(f"changed: {changed}; each process reads the new settings when it starts")
    out.print(str(settings.home / "settings.json"))


def _describe_running(stored: Settings) -> str:
    """Return where the service is running, or an empty string if it is stopped."""
    if (other := find_live_host(stored.home)) is not None:
        return other.describe(stored.home)
    is_running = lifetime.pid_of(stored.home) is not None or lifetime.is_serving(stored)
    return f"Muster is running in {stored.home}" if is_running else ""


def _check_home_for(parts: list[str], settings: Settings) -> None:
    """Refuse a dependent copy, a second Ray head, and any component beside another host's `muster up`."""
    with report_as_unsupported():
        require_independent(settings, runs_ray="ray" in parts or "node" in parts)
    other = read_other_host(settings.home)
    if other is not None and ("ray" in parts or other.command == "up"):
        refuse_second_host(settings.home)


@command
def serve(
    parts: Annotated[list[str], typer.Argument(help="components: ray (the head), node, controller, api, tracker")],
    cpus: Cpus = None,
    label: Labels = None,
) -> None:
    """Run service components in the foreground, with the settings from `muster configure`."""
    components = get_args(Part)
    unknown = [part for part in parts if part not in components]
    if unknown:
        hint = did_you_mean(unknown[0], components)
        raise ValueError(f"{', '.join(unknown)}: unknown component; {hint}choose from {', '.join(components)}")
    runs_ray = "ray" in parts or "node" in parts
    if "controller" in parts and not runs_ray:
        raise ValueError("a controller needs Ray on its machine; add node, with --cpus 0 to keep ranks off it")
    if label and not runs_ray:
        raise ValueError(f"--label {label[0]}: only the components ray and node have labels; add one, or omit --label")
    check_cpus(cpus)
    if not (home() / "settings.json").exists():
        raise ValueError(f"{home()} has no settings.json; `muster configure` writes it")
    refuse_launch_home(home())
    settings = load_settings(home())
    if settings.joined and parts != ["node"]:
        raise ValueError(f"{home()} belongs to a node that joined {settings.joined}; it can only serve node")
    _check_home_for(parts, settings)
    export_labels(label, load_labels(home()) if settings.joined else "")
    check_secrets(home(), parts)
    if "node" in parts:
        check_ray_is_reachable(settings)
    if runs_ray or "api" in parts:
        check_isolation(settings, runs_ranks=runs_ray and cpus != 0)
        show_isolation(settings)
    if runs_ray:
        show_npu_warnings()
    cpu_arguments = [] if cpus is None else ["--cpus", f"{cpus:g}"]
    lifetime.exec_supervisor(home(), "--parts", *parts, *cpu_arguments)


def _prepare_home(wanted: Settings, s3: StorageOptions, *, allows_outage: bool) -> Settings:
    """Verify the storage, and only then write the settings, so that a refused command leaves none to start with."""
    check_database(wanted)
    with report_as_unsupported():
        require_independent(wanted)
    if warning := check_server(wanted.database, allows_outage=allows_outage):
        err.print(f"warning: {warning}")
    if not wanted.ray_address:  # `muster up` starts its own Ray, whereas a configured machine may be a replica
        refuse_second_service(wanted)
    create_home(wanted.home)
    configure_storage(wanted.home, s3, os.environ)
    _switch_database(_load_stored_settings(), wanted)
    return prepare(wanted)


def _switch_database(stored: Settings, wanted: Settings) -> None:
    """Migrate an installation from SQLite, or check that its new database owns the storage."""
    is_installed = any((stored.home / name).exists() for name in ("settings.json", "muster.db"))
    if stored.database == wanted.database or not is_installed:
        return
    from service.install.database_migration import prepare_switch

    for line in prepare_switch(stored, wanted, build_progress("copied {} of {} rows")):
        err.print(line)


def _list_changes(known: Settings, wanted: Settings, s3: StorageOptions) -> list[str]:
    """Return the names of the settings that would change. Their values may contain passwords."""
    names = [name for name, value in wanted if value != getattr(known, name)]
    with report_as_unsupported():
        stored = load_config(wanted.home / CONFIG_FILE)
        if s3.url and build_config(s3, os.environ, stored) != stored:
            names.append("storage")
    return names


def _merge_settings(flags: ServiceFlags, isolating: IsolationFlags, **given: Any) -> Settings:
    """Return the stored settings with the given options applied."""
    stored = _load_stored_settings()
    changes = drop_none(**given, api_port=flags.port, listen=flags.listen, names=flags.name)
    changes |= drop_none(public_url=flags.public_url, mlflow=flags.mlflow, hub=flags.hub, ray_tls=flags.ray_tls)
    changes["isolation"] = isolating.apply(stored.isolation, is_new=not (home() / "settings.json").exists())
    if flags.autoscaler in ("", "off"):
        changes["autoscaler"] = None
        if stored.autoscaler is not None:
            err.print("warning: disabling node autoscaling terminates no instance; `muster autoscaling` lists them")
    elif flags.autoscaler is not None:
        from service.autoscaling.config import load_provider_config  # deferred to keep CLI startup fast

        load_provider_config(Path(flags.autoscaler))
        changes["autoscaler"] = Path(flags.autoscaler).absolute()
    # Validation converts the command line's lists to tuples.
    merged = Settings.model_validate(stored.model_dump() | changes | {"home": home()})
    check_cpus(merged.cpus)
    return apply_tls_options(merged, flags.tls_cert, flags.tls_key)


def _load_stored_settings() -> Settings:
    """Return the installation's settings, or the defaults. Raises ValueError in a joined node's home directory."""
    folder = home()
    refuse_launch_home(folder)
    settings = load_settings(folder) if (folder / "settings.json").exists() else Settings(home=folder)
    if settings.joined:
        raise ValueError(f"{folder} belongs to a node that joined {settings.joined}; set another MUSTER_HOME")
    return settings


def _choose_port(wanted: int | None, listen: str | None) -> int | None:
    """Return the API port: None keeps the stored one and 0 picks a free one. Raises ValueError if `wanted` is in use.

    The result is valid only on the machine that runs the API.
    """
    stored = _load_stored_settings()
    address = listen or stored.listen
    if wanted is None:
        original = load_original(stored.home)
        is_originals = original is not None and original.api_port == stored.api_port  # its clients would reach the copy
        return None if is_free(stored.api_port, address) and not is_originals else 0
    if wanted and not is_free(wanted, address):
        raise ValueError(f"port {wanted} is in use; choose another, or omit --port to pick a free one")
    return wanted
