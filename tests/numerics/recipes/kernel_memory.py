"""Prints what a rank on the CPU kernels measures of its activations. Usage: kernel_memory SPEC [tokens]"""

import json
import sys

from msgspec.structs import replace

from workers.common.local_spec import checked, read_spec, work_of
from workers.rank.preparation import prepare
from workers.recipes.finetune import FOLDER

prepared = prepare(work_of(checked(read_spec(FOLDER) | json.loads(sys.argv[1]), 1), FOLDER, 0, ""))
memory = prepared.partitioner.memory
saved = {call.block: call.cost.saved_bytes for call in memory.profile.trace.calls}
tokens = []
for limit in range(1 << 28, 1 << 30, 1 << 20) if "tokens" in sys.argv[2:] else ():
    memory._work = replace(memory._work, memory=replace(memory._work.memory, limit=limit))
    tokens.append(memory.count_joint_tokens(prepared.step.model.mesh, 1024))
    if tokens[-1] == 1024:
        break
sys.stdout.write(
    json.dumps({"saved": saved, "resident": memory.profile.process.resident, "tokens": list(dict.fromkeys(tokens))})
)
