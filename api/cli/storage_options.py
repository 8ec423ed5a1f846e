"""The `muster storage` command group, and the options with which several commands select an S3 storage."""

from pathlib import Path
from typing import Annotated

import typer

storage_app = typer.Typer(no_args_is_help=True, help="Inspect or migrate the storage, or replace its keys.")
StorageUrl = Annotated[
    str | None,
    typer.Option(
        "--storage",
        metavar="s3://BUCKET/PREFIX",
        envvar="MUSTER_STORAGE",
        help="object storage instead of a folder; its keys are read from AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    ),
]
StorageEndpoint = Annotated[
    str | None,
    typer.Option("--storage-endpoint", envvar="MUSTER_STORAGE_ENDPOINT", help="S3 server URL (default: Amazon S3)"),
]
StorageRegion = Annotated[
    str | None,
    typer.Option("--storage-region", envvar="MUSTER_STORAGE_REGION", help="the bucket's region (default: us-east-1)"),
]
StorageCa = Annotated[
    Path | None,
    typer.Option("--storage-ca", envvar="MUSTER_STORAGE_CA", help="PEM file of the S3 server's certificate authority"),
]
StorageVirtualHosted = Annotated[
    bool,
    typer.Option(
        "--storage-virtual-hosted",
        envvar="MUSTER_STORAGE_VIRTUAL_HOSTED",
        help="address the bucket by host name instead of by path",
    ),
]
StorageInstanceCredentials = Annotated[
    bool,
    typer.Option(
        "--storage-instance-credentials",
        envvar="MUSTER_STORAGE_INSTANCE_CREDENTIALS",
        help="use the machine's or pod's role instead of keys; this contacts the instance metadata service",
    ),
]
