"""Generator of megatron_schedules.json, the learning rates of megatron-core. Pass the folder that has that package."""

import json
import runpy
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

STEPS = 11
PEAK = 0.3
WARMUP = 3
WSD = {"lr_decay_style": "WSD", "wsd_decay_steps": 4, "lr_wsd_decay_style": "cosine"}
CASES = [
    ({"decay": "cosine", "floor": 0.05}, {"lr_decay_style": "cosine", "min_lr": 0.05}),
    ({"decay": "cosine", "decay_steps": 7}, {"lr_decay_style": "cosine", "lr_decay_steps": 7}),
    (
        {"decay": "linear", "floor": 0.05, "decay_steps": 7},
        {"lr_decay_style": "linear", "min_lr": 0.05, "lr_decay_steps": 7},
    ),
    ({"decay": "wsd", "cooldown": 4, "steps": 9}, WSD | {"lr_decay_steps": 9}),
    ({"decay": "wsd", "cooldown": 4, "floor": 0.05}, WSD | {"init_lr": 0.05, "min_lr": 0.05}),
    ({"decay": "constant", "cooldown": 4, "floor": 0.05}, WSD | {"min_lr": 0.05}),
    ({"decay": "wsd", "cooldown": 4, "floor": 0.05, "cooldown_floor": 0.01}, WSD | {"init_lr": 0.05, "min_lr": 0.01}),
]
"""The arguments of `ctx.lr_schedule`, and those of Megatron's scheduler."""


def record_rates(scheduler_class, options):
    group = {}
    defaults = {"init_lr": 0, "max_lr": PEAK, "min_lr": 0, "lr_warmup_steps": WARMUP, "lr_decay_steps": STEPS}
    defaults |= {"start_wd": 0, "end_wd": 0, "wd_incr_steps": STEPS, "wd_incr_style": "constant"}
    scheduler = scheduler_class(SimpleNamespace(param_groups=[group]), **defaults | options)
    for _ in range(STEPS):
        yield group["lr"]
        scheduler.step(1)


if __name__ == "__main__":
    sys.modules["megatron.core.utils"] = MagicMock()  # it only logs, and would load the whole training stack
    module = runpy.run_path(f"{sys.argv[1]}/megatron/core/optimizer_param_scheduler.py")
    rows = [
        json.dumps(
            [{"peak": PEAK, "warmup": WARMUP} | mine, [*record_rates(module["OptimizerParamScheduler"], theirs)]]
        )
        for mine, theirs in CASES
    ]
    Path(__file__).with_suffix(".json").write_text("[\n" + ",\n".join(rows) + "\n]\n")
