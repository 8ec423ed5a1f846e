"""The frozen paths: every module that a process starts, unpickles, imports by name or reads by path.

An upgrade replaces the files under running processes, and the nodes of a cluster upgrade one by one. A process of one
release therefore reaches the files of another by these paths and names. **Do not move or rename them.** If a program
must move, leave a forwarder at its old path.

Code takes such a path only from this table, which tests/unit/workers/test_entry_points.py checks. The light client
imports this module, so it uses only the standard library of Python 3.10.
"""

from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]


class EntryPoint(NamedTuple):
    """A module that another process finds by its path or its name."""

    path: str
    """Relative to the root of the installation."""
    names: str = ""
    """The functions, classes and constants that the other process uses, separated by spaces."""

    @property
    def file(self) -> Path:
        """The absolute path."""
        return ROOT / self.path

    @property
    def module(self) -> str:
        """The name for `python -m` or an import. It stays the same if a user's package takes the name `workers`."""
        name = self.path.removesuffix(".py").replace("/", ".")
        return name.removesuffix(".__main__").removesuffix(".__init__")


# Programs that the CLI, the supervisor, Ray and the API start.
CLI = EntryPoint("api/cli/__main__.py")
SERVICE = EntryPoint("service/__main__.py")
RAY_NODE = EntryPoint("service/cluster/node.py")
RAY_WORKER = EntryPoint("service/cluster/worker.py")
PREFLIGHT = EntryPoint("api/finetune/isolation.py")

# Programs that hosts start. A fork server imports a module and calls its `run_and_exit`.
FORK_SERVER = EntryPoint("workers/rank/fork_server.py")
PROGRAM_RANK = EntryPoint("workers/rank/rank_main.py", "run_and_exit")
SCRIPT_RANK = EntryPoint("workers/script/rank.py", "run_and_exit")
TEAM_HOST = EntryPoint("workers/tools/team_host.py", "run_and_exit")
ENTER_SANDBOX = EntryPoint("workers/isolation/enter.py")
COST_PROFILER = EntryPoint("workers/rank/profiling/cost_profile.py")

# Programs that ranks start.
CONFORMANCE = EntryPoint("workers/conformance/__main__.py")
INFERENCE = EntryPoint("workers/inference/__main__.py")
REWARD_PROCESS = EntryPoint("workers/rollouts/rewards/child.py")
TEMPLATE_RENDERER = EntryPoint("workers/text/render_process.py")
HUB_CLIENT = EntryPoint("workers/weights/pretrained/hub_client.py")
SCRIPT_SCHEDULER = EntryPoint("workers/compute/script/scheduler_main.py")
SPARE_SCRIPT = EntryPoint("workers/script/fast_forward/spare_main.py")
LAST_WORKER = EntryPoint("workers/compute/elastic/last_worker.py")

# Programs that `muster doctor` starts.
DEVICE_CHECK = EntryPoint("workers/tools/device_check.py")
INTERNALS_CHECK = EntryPoint("workers/compute/internals/selftest.py")
DETERMINISM_CHECK = EntryPoint("workers/compute/checks/determinism.py")
FIRST_OPERATOR_CHECK = EntryPoint("workers/compute/checks/first_operator.py")
SPEED_CHECK = EntryPoint("workers/compute/checks/speed.py")

# Programs that people, the Makefile and the Dockerfile start.
LOCAL_TRAINING = EntryPoint("workers/local.py")
KERNEL_BUILD = EntryPoint("workers/kernels/build.py")
PIP_SYNC = EntryPoint("workers/host/packages/pip_config.py")

# Forwarders at the paths by which release 0.2.0 starts two programs.
FORWARDERS = {
    EntryPoint("workers/profiling/cost_profile.py"): COST_PROFILER,
    EntryPoint("workers/pretrained/hub_client.py"): HUB_CLIENT,
}

# Files that are read by path.
RELEASE_FILE = EntryPoint("workers/common/release.py", "RELEASE")
BUILT_IN_REWARDS = EntryPoint("workers/rollouts/rewards/built_in.py", "score_exact score_format score_math")
DOCTOR_WORKLOAD = EntryPoint("workers/tools/workload/program.py")
FULL_CLI = EntryPoint("api/cli/full/__init__.py")
"""The light client lacks it."""

# Modules that are imported by name.
RANK_SESSION = EntryPoint("workers/rank/session.py")
BLOCK_PREPARATION = EntryPoint("workers/rank/preparation/blocks.py")
KERNELS = EntryPoint("workers/kernels/__init__.py")
RAY_SETUP_HOOK = EntryPoint("workers/common/storage/disks.py", "replace_output_streams")
"""A raylet keeps this name in its environment, and each worker that it starts calls the function."""
IMPORTED_LATE = (
    EntryPoint("service/tracking/writers.py", "EventFiles MlflowRun"),  # by the tracker
    EntryPoint("workers/data/pipeline.py", "Pipeline"),  # ranks up to 0.6.0 look it up in `sys.modules`
    # By the `muster` package, in a user's process.
    EntryPoint("api/client.py"),
    EntryPoint("workers/program.py", "Context"),
    EntryPoint("workers/script/hooks.py"),
)

# Names that pickles refer to.
PICKLED_BY_RAY = (
    # The controller's actors and tasks.
    EntryPoint("service/cluster/actors.py", "RankHostActor __init__ drain end report strike tell"),
    EntryPoint("service/cluster/actors.py", "clear create_host encode_devices marked read_release"),
    EntryPoint("workers/host/rank_host.py", "RankHost"),
    # The tasks of `muster doctor`.
    EntryPoint("workers/common/errors.py", "UnfitNode"),
    EntryPoint("workers/common/storage/backends.py", "open_storage"),
    EntryPoint("workers/host/devices.py", "count"),
    EntryPoint("workers/host/hccl.py", "decide_for_node"),
    EntryPoint("workers/host/telemetry.py", "read_devices"),
    EntryPoint("workers/kernels/library.py", "load_library"),
)
PICKLED_FOR_CHILDREN = (
    # The request to the parser of large files, and its reply.
    EntryPoint("workers/common/jobfolder/python_syntax.py", "_inspect"),
    EntryPoint("workers/common/messages/reason.py", "Reason"),
    # The request to LAST_WORKER, and its reply.
    EntryPoint("workers/common/wire/protocol.py", "AnomalyPolicy Cadence Layout MemoryBudget Monitor Precision Work"),
    EntryPoint("workers/common/wire/hccl.py", "HcclRecord HcclStatus"),
    EntryPoint("workers/common/wire/hub_access.py", "HubAccess"),
    EntryPoint("workers/compute/elastic/adoption.py", "_run_to_training"),
    EntryPoint("workers/data/script_data.py", "WorkerSummary"),
)
PICKLED_IN_SNAPSHOTS = (EntryPoint("workers/snapshot/nodes.py", "Deleted"),)
