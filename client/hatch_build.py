"""Build hook that adds the light client's files from the repository, which Hatch cannot select by pattern."""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class SharedSourcesHook(BuildHookInterface):
    """Lays out the selected files as in the full distribution."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add the public package, the configured files and the examples to the wheel."""
        root = Path(self.root).resolve().parent
        if version == "editable":
            raise ValueError("the light client has no editable mode; install it without -e")
        paths = [
            path for pattern in (*self.config["modules"], *self.config["resources"]) for path in root.glob(pattern)
        ]
        paths += [root / "examples" / "grpo", *(spec.parent for spec in root.glob("examples/*/job.yaml"))]
        build_data["force_include"][str(root / "deploy" / "package")] = "muster"
        build_data["force_include"] |= {str(path): f"muster/{path.relative_to(root).as_posix()}" for path in paths}
