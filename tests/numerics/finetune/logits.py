"""Saves each model's initial logits for a JSON list of token ids. A job never gathers them.

Usage: logits FOLDER IDS MODEL...
"""

import json
import sys
from pathlib import Path

import numpy as np
from mindspore import Tensor

from workers.collectives.tensor_parallel import TensorParallelGroup
from workers.common.local_spec import read_spec, validate, work_of
from workers.compute.loading.pretrained import find_file_sources, load_parameters
from workers.rank.preparation.loading import load_program
from workers.recipes.finetune import FOLDER

FIXTURES = Path(__file__).parent

output = Path(sys.argv[1])
data = FIXTURES / "tokens.jsonl"
ids = json.loads(sys.argv[2])
for model in sys.argv[3:]:
    params = {"model": str(FIXTURES / model), "data": str(data), "length": len(ids), "pack": True}
    work = work_of(validate(read_spec(FOLDER) | {"params": params}), FOLDER, 0, str(output / model))
    program = load_program(work, TensorParallelGroup()).program
    load_parameters(program, find_file_sources(program))
    hidden = program.network.set_train(False)(*(Tensor(np.array([each], np.int32)) for each in (ids, range(len(ids)))))
    [head] = program.loss.get_parameters()
    np.save(output / f"{model}.npy", hidden.asnumpy() @ head.asnumpy().T)
