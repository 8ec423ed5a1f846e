"""Saves the cells with `bprop` that each model's compilable blocks call, and those that they call more than once.

Usage: recipe_repeats MODEL...
"""

import json
import sys
from collections import Counter
from pathlib import Path

import numpy as np
from mindspore import Tensor, nn

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.local_spec import read_spec, validate, work_of
from workers.compute.blocks.structure import Structure
from workers.compute.engine.network import Network
from workers.compute.loading.pretrained import find_file_sources, load_parameters
from workers.rank.preparation.loading import load_program
from workers.recipes.finetune import FOLDER

FIXTURES = Path(__file__).parents[1] / "finetune"
LENGTH = 8
CALL = nn.Cell.__call__


def list_calls(model):
    params = {"model": str(FIXTURES / model), "data": str(FIXTURES / "tokens.jsonl"), "length": LENGTH, "pack": True}
    work = work_of(validate(read_spec(FOLDER) | {"params": params}), FOLDER, 0, str(Path(model).absolute()))
    program = load_program(work, TensorParallelGroup()).program
    load_parameters(program, find_file_sources(program))
    compilable = {id(block.function) for block in Structure(Network(program), []).list_called() if block.is_compilable}
    calls = []
    found = {"called": set(), "repeated": set()}

    def call_cell(cell, *args, **kwargs):
        begin = len(calls)
        if cell.has_bprop:
            calls.append(cell)
        output = CALL(cell, *args, **kwargs)
        for each, count in Counter(calls[begin:] if id(cell) in compilable else ()).items():
            found["called" if count == 1 else "repeated"].add(type(each).__name__)
        return output

    nn.Cell.__call__ = call_cell
    positions = Tensor(np.arange(LENGTH, dtype=np.int32)[None])
    program.network.set_train()(positions, positions)
    return {key: sorted(names) for key, names in found.items()}


if __name__ == "__main__":
    Path("found.json").write_text(json.dumps({model: list_calls(model) for model in sys.argv[1:]}))
