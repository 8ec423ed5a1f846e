"""Environment variables of a rank: an allowlist from the host, overridden by the job spec, then by Muster."""

from collections.abc import Mapping
from pathlib import Path

from workers.data.cache import FOLDER_VARIABLE, LIMIT_VARIABLE
from workers.wire.forks import JOB_PYTHONPATH

MARK = "MUSTER_HOST"
"""The marker variable that identifies all processes of one host."""
ALLOWED = (
    "PATH", "HOME", "LANG", "LC_ALL", "TZ", "TMPDIR", "LD_LIBRARY_PATH", "OPENBLAS_CORETYPE", "OPENBLAS_L2_SIZE",
    "ASCEND_RT_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES", "ASCEND_HOME_PATH", "ASCEND_OPP_PATH", "ASCEND_TOOLKIT_HOME",
    "ASCEND_AICPU_PATH", "TOOLCHAIN_HOME", "MUSTER_ROAD", FOLDER_VARIABLE, LIMIT_VARIABLE,
)  # fmt: skip
"""Variables inherited from the host. All others, including service secrets, are dropped."""
QUIET = {"GLOG_v": "3"}
"""Defaults that a spec may change: MindSpore logs errors only."""
FIXED = {
    "PYTHONPATH": str(Path(__file__).resolve().parents[2]), "PYTHONUNBUFFERED": "1", "PYTHONHASHSEED": "0",
    "OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1",
}  # fmt: skip
"""Variables that reproducibility and Muster's imports depend on. A spec can only extend PYTHONPATH."""


LATE = (MARK, "ASCEND_RT_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES", "MUSTER_ROAD", FOLDER_VARIABLE, LIMIT_VARIABLE)
"""Variables that may differ between the ranks of one fork server, because importing MindSpore does not read them."""


def environment(outer: Mapping[str, str], spec_env: Mapping[str, str], mark: str) -> dict[str, str]:
    """Merge the host's variables (`outer`), the spec's, Muster's own and the marker into a rank's environment."""
    kept = {name: outer[name] for name in ALLOWED if name in outer}
    return kept | QUIET | dict(spec_env) | FIXED | python_path(outer, spec_env) | {MARK: mark}


def python_path(outer: Mapping[str, str], spec_env: Mapping[str, str]) -> dict[str, str]:
    """Return the import path variables.

    The job's absolute entries apply at interpreter startup. Relative entries differ between hosts that share a fork
    server, so each rank adds them itself.
    """
    requested = spec_env.get("PYTHONPATH", "")
    absolute = [entry for entry in requested.split(":") if entry.startswith("/")]
    startup = ":".join([FIXED["PYTHONPATH"], *absolute, *_cann_paths(outer)])
    return {"PYTHONPATH": startup} | ({JOB_PYTHONPATH: requested} if requested else {})


def _cann_paths(outer: Mapping[str, str]) -> list[str]:
    """Return the entries that CANN's set_env.sh adds for its operator compiler."""
    if "ASCEND_HOME_PATH" not in outer:
        return []
    home = Path(outer["ASCEND_HOME_PATH"])
    return [str(home / "python/site-packages"), str(home / "opp/built-in/op_impl/ai_core/tbe")]
