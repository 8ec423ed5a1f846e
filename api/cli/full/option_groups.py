"""Groups of options that several commands share, each declared once as a dataclass."""

from dataclasses import astuple, dataclass, is_dataclass
from functools import wraps
from inspect import Parameter, signature
from pathlib import Path
from typing import Annotated, Any

import typer

from api.cli import parsers
from api.cli.full.address_options import parse_public_url
from api.cli.shell import Command
from service.install.storage_setup import StorageOptions


def expand_groups(function: Command) -> Command:
    """Replace each keyword-only dataclass parameter with its fields in the signature that Typer reads."""
    parameters: list[Parameter] = []
    groups = {}
    for parameter in signature(function).parameters.values():
        group: Any = parameter.annotation
        if is_dataclass(parameter.annotation):
            groups[parameter.name] = group
            parameters += [each.replace(kind=parameter.kind) for each in signature(group).parameters.values()]
        else:
            parameters.append(parameter)

    @wraps(function)
    def call(**options: Any) -> None:
        for name, group in groups.items():
            options[name] = group(*map(options.pop, signature(group).parameters))
        function(**options)

    vars(call)["__signature__"] = signature(function).replace(parameters=parameters)
    return call


@dataclass(frozen=True)
class ServiceFlags:
    """The settings that both `muster up` and `muster configure` change. None keeps the stored value."""

    port: Annotated[int | None, typer.Option(min=0, max=65535, help="API port (default: a free port)")] = None
    listen: Annotated[str | None, typer.Option(help="the address the API listens on (default: 127.0.0.1)")] = None
    name: Annotated[
        list[str] | None, typer.Option("--name", help="host name that clients use in the API's URL; repeatable")
    ] = None
    public_url: Annotated[
        str | None,
        typer.Option(parser=parse_public_url, metavar="URL", help="the URL that users open, as at a proxy; '' resets"),
    ] = None
    tls_cert: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="certificate chain with which the API serves TLS; off disables TLS"),
    ] = None
    tls_key: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="the certificate's private key (default: in the --tls-cert file)"),
    ] = None
    mlflow: Annotated[str | None, typer.Option(help="MLflow server URL, for jobs that set `track`")] = None
    hub: Annotated[
        str | None,
        typer.Option(parser=parsers.hub, help="URL of a Hugging Face mirror; off disables model downloads; '' resets"),
    ] = None
    autoscaler: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="Ray cluster config that enables node autoscaling; off disables it"),
    ] = None
    ray_tls: Annotated[bool | None, typer.Option(help="encrypt Ray's traffic, with a certificate per node")] = None


def _storage_option(flag: str, text: str) -> Any:
    """Return an option that the environment can set too, as MUSTER_STORAGE_CA sets --storage-ca."""
    variable = f"MUSTER_{flag.removeprefix('--').replace('-', '_').upper()}"
    return typer.Option(flag, envvar=variable, help=text, rich_help_panel="Object storage")


@dataclass(frozen=True)
class StorageFlags:
    """The selection of an S3 storage, in the order of StorageOptions."""

    storage: Annotated[
        str | None,
        _storage_option(
            "--storage",
            "s3://BUCKET/PREFIX instead of a folder; keys are read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        ),
    ] = None
    storage_endpoint: Annotated[
        str | None, _storage_option("--storage-endpoint", "S3 server URL (default: Amazon S3)")
    ] = None
    storage_region: Annotated[
        str | None, _storage_option("--storage-region", "the bucket's region (default: us-east-1)")
    ] = None
    storage_ca: Annotated[
        Path | None, _storage_option("--storage-ca", "PEM file of the S3 server's certificate authority")
    ] = None
    storage_virtual_hosted: Annotated[
        bool, _storage_option("--storage-virtual-hosted", "address the bucket by host name instead of by path")
    ] = False
    storage_instance_credentials: Annotated[
        bool,
        _storage_option(
            "--storage-instance-credentials",
            "use the machine's or pod's role instead of keys; this contacts the instance metadata service",
        ),
    ] = False

    @property
    def options(self) -> StorageOptions:
        """The flags as the service takes them."""
        return StorageOptions(*astuple(self))
