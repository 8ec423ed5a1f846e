"""Builds the recipe for each spec in a JSON list, and prints its initial weights' summary and their depth scaling."""

import json
import sys
from collections import defaultdict

import numpy as np

from service.settings import ROOT
from tests.numerics.finetune.pretraining import summarize_weights
from workers.common.local_spec import checked, read_spec, work_of
from workers.compute.device.runtime import set_mode
from workers.compute.loading.context import call_build
from workers.compute.loading.initialization import InitialWeights, defer_initialization
from workers.compute.loading.pretrained import list_parameters
from workers.inference.cells import LocalSum
from workers.weights.pretrained.binding import get_binding

RECIPE = ROOT / "workers" / "recipes" / "finetune"


def draw_weights(spec):
    """Return the whole tensors by name."""
    work = work_of(checked(read_spec(RECIPE) | spec, 1), RECIPE, 0, "")
    with defer_initialization():
        program, _ = call_build(work, LocalSum)
    initial = InitialWeights(program, work.seed)
    slices = defaultdict(list)
    for parameter in list_parameters(program):
        origin = get_binding(parameter)
        values = np.full(parameter.shape, np.nan, np.float32)
        initial.fill(parameter, values)
        slices[origin.name, origin.slice.axis if origin.slice else 0].append(values)
    return {name: np.concatenate(parts, axis) for (name, axis), parts in slices.items()}


def describe_weights(spec):
    """Return the summary without depth scaling, and the least and greatest factor of each tensor that it changes."""
    plain, scaled = (draw_weights(spec | {"params": spec["params"] | {"depth_scaled_init": x}}) for x in (False, True))
    factors = {}
    for name, values in plain.items():
        if not np.array_equal(values, scaled[name]):
            offset = not values.any()  # a zero-centered norm
            ratios = (scaled[name] + offset) / (values + offset)
            factors[name] = [float(ratios.min()), float(ratios.max())]
    return {"summary": summarize_weights(plain), "names": list(plain), "factors": factors}


if __name__ == "__main__":
    set_mode("eager")
    sys.stdout.write(json.dumps([describe_weights(spec) for spec in json.loads(sys.argv[1])]))
