"""megatron-core's load-balancing loss, for the PyTorch environment. `call_megatron` installs the package."""

import sys
from collections.abc import Iterable
from functools import cache
from importlib.util import module_from_spec, spec_from_file_location
from typing import Any
from unittest.mock import Mock, patch

from tests.support.datasets.megatron_files import FOLDER

UNUSED_MODULES = (
    *("fp4_utils", "fp8_utils", "process_groups_config", "tensor_parallel", "tensor_parallel.mappings", "utils"),
    *(
        "transformer.cuda_graphs",
        "transformer.enums",
        "transformer.moe.router_replay",
        "transformer.transformer_config",
    ),
)
"""moe_utils.py imports these, which load Triton and the whole training stack. Its loss uses none."""


@cache
def _import_moe_utils() -> Any:
    spec: Any = spec_from_file_location("moe_utils", FOLDER / "megatron/core/transformer/moe/moe_utils.py")
    module = module_from_spec(spec)
    names = "megatron", "megatron.core", *(f"megatron.core.{name}" for name in UNUSED_MODULES)
    with patch.dict(sys.modules, {name: Mock() for name in names}):
        spec.loader.exec_module(module)
    return module


def sum_balancing_losses(layers: Iterable[Any], top_k: int, coefficient: float) -> Any:
    """Return the sum of the losses that Megatron-LM's routers attach, given each one's logits for a micro-batch."""
    module = _import_moe_utils()
    total = 0
    for logits in layers:
        tokens, experts = logits.shape
        is_chosen, scores = module.compute_routing_scores_for_aux_loss(logits, top_k, "softmax")
        total += module.switch_load_balancing_loss_func(scores, is_chosen.sum(0), tokens, top_k, experts, coefficient)
    return total
