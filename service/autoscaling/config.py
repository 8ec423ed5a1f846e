"""The operator's provider config: a Ray cluster config, of which Muster reads the node types and their bounds."""

import json
import re
from importlib.metadata import distribution
from pathlib import Path
from typing import Annotated, Any

import yaml
from pydantic import BaseModel, ConfigDict, Field, ValidationError
from yaml.constructor import ConstructorError

from service.control.state.workers import Provider, WorkerGroup
from service.labels import GROUP_LABEL, NAME, SYNTAX, parse_labels
from workers.common.jobfolder.jobfile import decode_text, describe_yaml_error
from workers.common.jobfolder.names import did_you_mean

MAX_WORKERS = 10_000
RAY_IDLE_SECONDS = 10.0
"""Ray's own idle timeout. It applies only to nodes that Muster has drained, or has not seen yet."""
HEAD_TYPE = "muster-head"
COMMAND_FIELDS = (
    "initialization_commands",
    "setup_commands",
    "head_setup_commands",
    "worker_setup_commands",
    "head_start_ray_commands",
    "worker_start_ray_commands",
    "cluster_synced_files",
)
"""Ray's defaults for these download a nightly build, and run `ray start` with its telemetry."""
UNSUPPORTED_PROVIDERS = ("local", "readonly", "spark", "fake_multinode", "fake_multinode_docker")
PROVIDER_FIELDS = {
    "aws": ("region",),
    "azure": ("location", "resource_group", "unique_id", "msi", "nsg", "subnet"),
    "gcp": ("project_id", "availability_zone"),
    "aliyun": ("region", "access_key", "access_key_secret", "v_switch_id", "security_group_id", "key_name"),
}
"""The fields for which Ray's node providers have no default. Only `ray up` would fill in some of them."""
AZURE_MACHINE_FIELDS = ("vmSize", "adminUsername", "publicKey")
LOCATION_FIELDS = ("type", "region", "location", "resource_group", "subscription_id", "project_id", "availability_zone")
"""The fields of `provider` that, with the cluster name, decide which instances the provider lists."""
RAY_SCHEMA = "ray/autoscaler/ray-schema.json"
SCHEMA_TYPES = {"array": (list, "a list"), "object": (dict, "a mapping"), "string": (str, "a string")}

Count = Annotated[int, Field(ge=0, le=MAX_WORKERS)]


class _Loader(yaml.SafeLoader):
    """Ray's YAML dialect, with anchors. A duplicate key is rejected, because it would silently drop a worker group."""

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        """Compose a mapping, and reject duplicate keys and keys that are not scalars."""
        node = super().compose_mapping_node(anchor)
        seen = set()
        for key, _ in node.value:
            if not isinstance(key, yaml.ScalarNode):
                raise ConstructorError(None, None, "put a value that begins with {{ in quotes", key.start_mark)
            if key.value in seen and key.value != "<<":
                raise ConstructorError(None, None, f"{key.value!r} appears twice; keep one", key.start_mark)
            seen.add(key.value)
        return node


# Providers take JSON, which has no dates.
_Loader.add_constructor("tag:yaml.org,2002:timestamp", lambda _, node: node.value)


class _Section(BaseModel):
    """Fields that Muster does not read pass through to Ray."""

    model_config = ConfigDict(extra="allow", frozen=True, strict=True, allow_inf_nan=False)


class NodeType(_Section):
    """One of `available_node_types`."""

    resources: dict[str, Annotated[int, Field(ge=0)]] = {}
    labels: dict[str, str] = {}
    min_workers: Count = 0
    max_workers: Count | None = None


class ProviderSection(_Section):
    """The `provider` section."""

    type: str


class ProviderConfig(_Section):
    """A validated provider config."""

    provider: ProviderSection
    available_node_types: dict[str, NodeType]
    head_node_type: str = HEAD_TYPE
    max_workers: Count | None = None
    idle_timeout_minutes: Annotated[float, Field(ge=0, le=365 * 24 * 60)] = 5.0
    join_timeout_minutes: Annotated[float, Field(gt=0, le=24 * 60)] = 30.0

    @property
    def needs_process(self) -> bool:
        """Whether Muster runs the autoscaler. KubeRay runs its own."""
        return self.provider.type != "kuberay"

    @property
    def worker_types(self) -> dict[str, NodeType]:
        """The node types other than the head's."""
        return {name: item for name, item in self.available_node_types.items() if name != self.head_node_type}

    def describe(self) -> Provider:
        """Return the worker groups and their bounds."""
        default = self.max_workers or 0
        groups = tuple(
            WorkerGroup(
                name,
                item.resources,
                item.labels,
                item.min_workers,
                default if item.max_workers is None else item.max_workers,
            )
            for name, item in self.worker_types.items()
        )
        total = sum(group.max_workers for group in groups)
        most = total if self.max_workers is None else min(total, self.max_workers)
        join_timeout = self.join_timeout_minutes * 60 if self.needs_process else None
        return Provider(groups, most, self.idle_timeout_minutes * 60, join_timeout)

    def describe_scope(self, cluster_name: str) -> str:
        """Return where the provider looks for instances. Those of another scope are out of its reach."""
        fields = self.provider.model_dump()
        return " ".join([cluster_name, *(str(fields[name]) for name in LOCATION_FIELDS if name in fields)])

    def build_ray_config(self, default_name: str) -> dict[str, Any]:
        """Return the config for Ray's autoscaler, which only executes Muster's requests."""
        provider = self.describe()
        types: dict[str, Any] = {HEAD_TYPE: {"resources": {}, "node_config": {}, "max_workers": 0}}
        for group in provider.groups:
            labels = group.placement_labels | {GROUP_LABEL: group.name}
            given = self.worker_types[group.name].model_dump(exclude={"idle_timeout_s"})
            # Muster requests the minimum itself. Ray would keep a quarantined worker to meet it.
            changes = {"labels": labels, "min_workers": 0, "max_workers": group.max_workers}
            types[group.name] = {"node_config": {}} | given | changes
        defaults = {"cluster_name": default_name, "file_mounts": {}, "docker": {}, "upscaling_speed": MAX_WORKERS}
        return (
            defaults
            | {name: [] for name in COMMAND_FIELDS}
            | self.model_dump(exclude={"join_timeout_minutes"})
            | {
                "available_node_types": types,
                "head_node_type": HEAD_TYPE,
                "max_workers": provider.max_workers,
                "idle_timeout_minutes": RAY_IDLE_SECONDS / 60,
                # A stopped instance keeps the storage keys, and Ray never reuses one with a join token in node_config.
                "provider": {"cache_stopped_nodes": False} | self.provider.model_dump(),
            }
        )


def load_provider_config(path: Path, *, must_launch: bool = True) -> ProviderConfig:
    """Read a provider config. Raises ValueError if it is unreadable or invalid.

    Without `must_launch`, the fields that only the cloud provider reads may be missing.
    """
    try:
        config = ProviderConfig.model_validate(_read_fields(path))
        _check_ray_fields(config)
        _check_config(config)
        if must_launch:
            _check_provider_fields(config)
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(map(str, first["loc"])) or "the file"
        problem = "is required" if first["type"] == "missing" else f"is {first['input']!r:.80}: {first['msg']}"
        raise ValueError(f"--autoscaler {path}: {field} {problem}; see docs/guides/autoscaling.md") from error
    except (OSError, ValueError) as error:
        raise ValueError(f"--autoscaler {path}: {getattr(error, 'strerror', None) or error}") from error
    return config


def _read_fields(path: Path) -> dict[str, Any]:
    try:
        text = decode_text(path.read_bytes())
        fields = yaml.load(text, _Loader)  # noqa: S506 - a SafeLoader
    except yaml.YAMLError as error:
        raise ValueError(f"the file {describe_yaml_error(text, error)}") from error
    except ValueError as error:
        raise ValueError(f"the file {error}") from error
    if not isinstance(fields, dict):
        problem = "is empty" if fields is None else "is not a mapping"
        raise ValueError(f"the file {problem}; it needs the fields provider and available_node_types")
    return fields


def _check_ray_fields(config: ProviderConfig) -> None:
    """Check the fields that pass through against Ray's schema, since the autoscaler would exit at every start."""
    schema = json.loads(Path(str(distribution("ray").locate_file(RAY_SCHEMA))).read_bytes())
    (group_schema,) = schema["properties"]["available_node_types"]["patternProperties"].values()
    sections: list[tuple[str, _Section, Any]] = [("", config, schema["properties"])]
    for name, group in config.worker_types.items():
        sections.append((f"available_node_types.{name}.", group, group_schema["properties"]))
    for place, section, known in sections:
        for name, value in (section.model_extra or {}).items():
            if name not in known:
                raise ValueError(f"{place}{name} is an unknown field; {did_you_mean(name, known)}correct or remove it")
            referenced = known[name].get("$ref", "").rpartition("/")[2]
            rule = schema["definitions"].get(referenced, known[name])
            kind, form = SCHEMA_TYPES.get(str(rule.get("type")), (object, ""))
            if not isinstance(value, kind):  # the value is not shown: it may contain a credential
                raise ValueError(f"{place}{name} must be {form}; see docs/guides/autoscaling.md")


def _check_config(config: ProviderConfig) -> None:
    if config.provider.type in UNSUPPORTED_PROVIDERS:
        raise ValueError(f"provider.type is {config.provider.type}; use a cloud provider, kuberay or external")
    if not config.worker_types:
        raise ValueError("available_node_types has no worker type; add one besides head_node_type")
    provider = config.describe()
    for group in provider.groups:
        has_maximum = config.max_workers is not None or config.worker_types[group.name].max_workers is not None
        _check_group(group, has_maximum=has_maximum)
    if provider.min_workers > provider.max_workers:
        raise ValueError(f"max_workers is {provider.max_workers}; raise it to the sum of min_workers")


def _check_provider_fields(config: ProviderConfig) -> None:
    kind = config.provider.type
    _require_fields("provider", config.provider.model_dump(), PROVIDER_FIELDS.get(kind, ()), kind)
    if kind == "azure":
        for name, group in config.worker_types.items():
            machine = group.model_dump().get("node_config", {}).get("azure_arm_parameters")
            place = f"available_node_types.{name}.node_config.azure_arm_parameters"
            _require_fields(place, machine, AZURE_MACHINE_FIELDS, kind)


def _require_fields(place: str, section: object, names: tuple[str, ...], kind: str) -> None:
    given = section if isinstance(section, dict) else {}
    if missing := ", ".join(name for name in names if given.get(name) in (None, "")):
        raise ValueError(f"{place} lacks {missing}, which {kind} needs to launch; see docs/guides/autoscaling.md")


def _check_group(group: WorkerGroup, *, has_maximum: bool) -> None:
    field = f"available_node_types.{group.name}"
    if not re.fullmatch(NAME, group.name) or group.name == HEAD_TYPE:
        raise ValueError(f"{field}: the name must be {SYNTAX}, other than {HEAD_TYPE}")
    if not group.resources.get("CPU"):
        raise ValueError(f"{field}.resources has no CPU; declare a node's resources, such as {{CPU: 16, GPU: 1}}")
    if not has_maximum:
        raise ValueError(f"{field}.max_workers is missing; set it, or the top-level max_workers")
    if group.min_workers > group.max_workers:
        raise ValueError(f"{field}.min_workers is {group.min_workers}; lower it to max_workers ({group.max_workers})")
    parse_labels((f"{key}={value}" for key, value in group.placement_labels.items()), f"{field}.labels")
