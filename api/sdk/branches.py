"""The SDK method that branches a pretraining job."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from ..connection import COPY_TIMEOUT, Connection, drop_none, quote_segment
from ..pretrain_options import locate_sources, locate_validation_files


class BranchMethods(Connection):
    """The method of `Client` that continues a pretraining job with another schedule or mixture."""

    def branch(
        self,
        job: str,
        *,
        step: int | Literal["best"] | None = None,
        cooldown: float | str | None = None,
        tokens: float | str | None = None,
        weights: Mapping[str, float] | str | None = None,
        dry_run: bool = False,
        **options: Any,
    ) -> dict[str, Any]:
        """Continue a pretraining job from a kept checkpoint. Returns the `id`, `spec`, `warnings` and a `preview`.

        `cooldown` is tokens such as "1B", steps or a fraction, and starts at the checkpoint unless `tokens` sets a new
        budget. `weights` apply from the checkpoint on. `options` are `sources` and `validation_files` (new ones),
        `name`, `team`, `priority`, `max_runtime` and `overrides`. The first warning names the checkpoint, by default
        the latest one that suits.
        """
        body = drop_none(step=step, cooldown=cooldown, tokens=tokens, weights=weights, **options)
        body = locate_validation_files(body, Path())
        if "sources" in body:
            body = locate_sources(body, Path())
        route = f"/v1/jobs/{quote_segment(job)}/branch"
        return self._post_idempotent(route, json=body, params={"dry_run": dry_run}, timeout=COPY_TIMEOUT)
