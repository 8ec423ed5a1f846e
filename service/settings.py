"""Installation settings: paths, addresses and tokens.

They are kept in a home directory. The machines of a cluster either share one, or each have their own.
"""

import hashlib
import json
import os
import secrets
import tempfile
from dataclasses import replace
from pathlib import Path
from urllib.parse import urlsplit

from pydantic import BaseModel, ConfigDict

from workers.common.messages.reason import Reason
from workers.isolation.config import Isolation, NodeIsolation

ROOT = Path(__file__).resolve().parent.parent
"""Package root, added to the import path of every child process."""
ROLES = ("reader", "user", "operator")
LOOPBACK = "127.0.0.1"
WILDCARD_TO_LOOPBACK = {"0.0.0.0": LOOPBACK, "::": "::1"}  # noqa: S104 - compared with, not bound to
"""Wildcard addresses and their loopback equivalents."""
MAX_RAY_PATH_BYTES = 43
"""Maximum length in bytes of Ray's session directory, so that its Unix socket paths stay within 107 bytes."""
ORIGINAL_FILE = "original.path"
"""In a copied home directory, the path of its original. Earlier releases would reject it as a field of the settings."""


def service_mark(home: Path) -> str:
    """Return the tag that identifies this installation's processes."""
    return hashlib.sha256(str(home.resolve()).encode()).hexdigest()[:12]


def find_temporary_folder() -> str:
    """Return the temporary directory, also if all disks are full, when `tempfile` finds none."""
    try:
        return tempfile.gettempdir()
    except FileNotFoundError:
        return os.environ.get("TMPDIR") or "/tmp"


class Settings(BaseModel):
    """The configuration written to `settings.json` by `muster up` or `muster configure`."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    home: Path
    api_port: int = 0
    listen: str = LOOPBACK
    """The address on which the API listens."""
    names: tuple[str, ...] = ()
    """Additional allowed host names of the API, in URL form. Requests for other names are rejected."""
    public_url: str = ""
    """The URL that users open, with the port and sub-path of a reverse proxy, and without a trailing slash."""
    tls_cert: Path | None = None
    """The certificate chain with which the API serves TLS. If None, it serves plain HTTP."""
    tls_key: Path | None = None
    """The certificate's private key, unless it is in the same file."""
    ray_address: str = ""
    cpus: float | None = None
    database: str = ""
    """SQLAlchemy URL of a PostgreSQL database. If empty, two SQLite files in the home directory are used."""
    resources: dict[str, float] = {}
    local: Path | None = None
    """Node-local directory for the ranks' scratch files; defaults to the home directory."""
    mlflow: str = ""
    """URL of the MLflow server for metrics export."""
    hub: str = ""
    """URL of a Hugging Face mirror, or "off" to disable model downloads. If empty, each node's variables apply."""
    autoscaler: Path | None = None
    """Ray cluster config with the node types that the cluster grows with. If None, node autoscaling is off."""
    joined: str = ""
    """URL of the API from which `muster join` fetched these settings. Such a home directory serves only one node."""
    isolation: Isolation | None = None
    ray_tls: bool = False
    is_launched: bool = False
    """Whether `muster launch` runs this service. `local` is then a private directory, which has the SQLite files."""

    @property
    def node_isolation(self) -> NodeIsolation | None:
        """The isolation on this machine. The teams cannot enter the home directory, so their files are outside it."""
        folder = (self.local or Path("/var/tmp")).absolute() / f"muster-teams-{service_mark(self.home)}"
        return None if self.isolation is None else NodeIsolation(self.isolation, str(folder))

    @property
    def hub_variables(self) -> dict[str, str]:
        """The environment variables that implement `hub`."""
        if self.hub == "off":
            return {"HF_HUB_OFFLINE": "1"}
        return {"HF_ENDPOINT": self.hub} if self.hub else {}

    @property
    def is_one_machine(self) -> bool:
        """Whether Ray listens only on loopback."""
        return self.ray_endpoint[0] == LOOPBACK

    @property
    def ray_endpoint(self) -> tuple[str, int]:
        """Host and port of Ray's head."""
        host, _, port = self.ray_address.rpartition(":")
        return host.strip("[]"), int(port or 0)

    @property
    def hosts(self) -> frozenset[str]:
        """The Host headers that the API answers to."""
        own = {f"{name}:{self.api_port}" for name in (LOOPBACK, "localhost", in_url(self.listen), in_url(self.near))}
        given = {form for name in self.names for form in (name, f"{name}:{self.api_port}")}
        if self.api_port == (80 if self.tls_cert is None else 443):  # clients omit the default port
            own |= {host.rpartition(":")[0] for host in own}
        return frozenset(own | given | ({urlsplit(self.public_url).netloc} if self.public_url else set()))

    @property
    def database_folder(self) -> Path:
        """Directory of the SQLite files."""
        return self.local if self.is_launched and self.local is not None else self.home

    @property
    def database_url(self) -> str:
        """SQLAlchemy URL of the main database."""
        return self.database or f"sqlite:///{self.database_folder / 'muster.db'}"

    @property
    def metrics_url(self) -> str:
        """SQLAlchemy URL of the metrics and logs database."""
        return self.database or f"sqlite:///{self.database_folder / 'metrics.db'}"

    @property
    def storage(self) -> Path:
        """Directory of bundles, checkpoints and end records, unless storage.json selects S3."""
        return self.home / "storage"

    @property
    def scratch(self) -> Path:
        """Working folders of ranks."""
        return self.home / "scratch" if self.local is None else self.local / f"muster-{service_mark(self.home)}"

    @property
    def ray_folder(self) -> Path:
        """Ray's session directory: in the first writable temporary directory with a short enough path."""
        usual = str(self.database_folder.parent) if self.is_launched else find_temporary_folder()
        name = self.database_folder.name if self.is_launched else f"muster-ray-{service_mark(self.home)}"
        if self.isolation or self.is_launched:  # Ray opens its directory to all users, so it needs a private parent
            name += "/r"
        places = [
            Path(place, name) for place in (usual, "/tmp", os.environ.get("XDG_RUNTIME_DIR"), "/var/tmp") if place
        ]
        fitting = (
            place
            for place in places
            if len(os.fsencode(place)) <= MAX_RAY_PATH_BYTES and os.access(place.parents[name.count("/")], os.W_OK)
        )
        return next(fitting, places[0])

    @property
    def logs(self) -> Path:
        """Directory of the service logs."""
        return self.home / "logs"

    @property
    def beat(self) -> Path:
        """Heartbeat file, which the leading controller touches in every iteration."""
        return self.logs / "controller.beat"

    @property
    def tensorboard(self) -> Path:
        """Directory of TensorBoard event files, with one subdirectory per job."""
        return self.home / "tensorboard"

    @property
    def near(self) -> str:
        """The address by which this machine reaches the API."""
        return WILDCARD_TO_LOOPBACK.get(self.listen, self.listen)

    @property
    def url(self) -> str:
        """The API's URL on this machine."""
        return f"{'http' if self.tls_cert is None else 'https'}://{in_url(self.near)}:{self.api_port}"

    def save(self) -> None:
        """Write settings.json."""
        self.home.mkdir(parents=True, exist_ok=True)
        if (original := load_original(self.home)) is not None:
            write_private(self.home / ORIGINAL_FILE, str(original.home))
        # During an upgrade, older processes reject unknown fields.
        optional = ("hub", "autoscaler", "joined", "public_url", "tls_cert", "tls_key", "isolation", "ray_tls")
        unset = {name for name in (*optional, "is_launched") if not getattr(self, name)}
        write_private(self.home / "settings.json", self.model_dump_json(indent=2, exclude=unset))


def in_url(address: str) -> str:
    """Format an address for a URL or Host header, with brackets for IPv6."""
    return f"[{address}]" if ":" in address else address


def write_private(path: Path, text: str) -> None:
    """Write a file atomically with mode 0600."""
    staging = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    handle = os.open(staging, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(handle, "w") as file:
            file.write(text)
        staging.replace(path)
    finally:
        staging.unlink(missing_ok=True)


def load_settings(home: Path) -> Settings:
    """Read settings.json, also in a moved or copied directory. Raises FileNotFoundError if there is none."""
    return relocate_settings(read_stored_settings(home), home.absolute())


def read_stored_settings(folder: Path) -> Settings:
    """Read settings.json with the paths of the home directory in which it was written."""
    fields = json.loads((path := folder / "settings.json").read_text())
    if isinstance(fields, dict) and (unknown := sorted(fields.keys() - Settings.model_fields.keys())):
        raise ValueError(Reason.of("settings_unknown", path=str(path), names=", ".join(unknown)))
    return Settings.model_validate(fields)


def relocate_settings(settings: Settings, home: Path) -> Settings:
    """Return the settings with each path in their home directory moved to `home`."""

    def relocate(path: Path) -> Path:
        return home / path.relative_to(settings.home) if path.is_relative_to(settings.home) else path

    if settings.home == home:
        return settings
    moved: dict[str, object] = {name: relocate(value) for name, value in settings if isinstance(value, Path)}
    if settings.isolation is not None:
        shared = tuple(str(relocate(Path(path))) for path in settings.isolation.shared)
        moved["isolation"] = replace(settings.isolation, shared=shared)
    return settings.model_copy(update=moved)


def load_original(home: Path) -> Settings | None:
    """Return the settings of the home directory from which this one was copied, if this user can still read them."""
    try:
        source = read_stored_settings(home).home
        if is_same_file(source, home) or not source.exists():
            source = Path((home / ORIGINAL_FILE).read_text())
        return None if is_same_file(source, home) else load_settings(source)
    except (FileNotFoundError, NotADirectoryError, PermissionError, ValueError):
        return None


def record_move(home: Path) -> None:
    """Store the new path of a moved or copied home directory, so that its own copies can be recognized."""
    if (home / "settings.json").exists() and not is_same_file(read_stored_settings(home).home, home):
        load_settings(home).save()


def forget_original(home: Path) -> None:
    """Stop treating a home directory as a copy."""
    record_move(home)
    (home / ORIGINAL_FILE).unlink(missing_ok=True)


def is_same_file(one: Path, other: Path) -> bool:
    """Return whether both paths exist and lead to the same file or directory."""
    return os.path.exists(one) and os.path.exists(other) and one.samefile(other)


def decode_text(data: bytes) -> str:
    """Decode a credential or a PEM file without its byte-order mark. PowerShell's `>` writes UTF-16."""
    return data.decode(json.detect_encoding(data), "replace")


def read_credential(path: Path) -> str:
    """Return the content of a one-line file without surrounding whitespace."""
    return decode_text(path.read_bytes()).strip()


def read_token(home: Path, role: str) -> str:
    """Return a role's token. Raises ValueError if it is empty, which would disable authentication."""
    token = read_credential(home / f"{role}.token")
    if not token:
        raise ValueError(f"{home / role}.token is empty; delete it and run `muster up` to create a new one")
    return token
