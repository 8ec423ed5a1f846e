"""Entry point of the process that answers evaluation prompts. It reads a Request, and writes to a given folder."""

import os
import shutil
import sys
from collections.abc import Iterator
from math import prod
from pathlib import Path

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.common.storage.lineage import Checkpoint, Json, counting, read_lineage
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.protocol import decode
from workers.compute.internals.lazy_imports import deferring_scipy
from workers.conformance.process import measure_spare_memory, yield_to_ranks
from workers.inference.codec import Codec
from workers.inference.decoding import Completion
from workers.inference.folder import RECORD, ModelFiles
from workers.inference.process import Request, write_result
from workers.inference.prompts import read_evaluation_prompts
from workers.inference.sampling import Sampling
from workers.weights.huggingface.folder import encode_folder
from workers.weights.reading import read_weights, write_files

GREEDY = Sampling(max_new_tokens=128)


def export_checkpoint(request: Request, folder: Path) -> None:
    """Write the step's model folder, unless the model would take more than half of the spare memory or disk."""
    storage = open_job_storage(request.work.storage)
    entries = reversed(counting(read_lineage(storage, request.work.job)))
    checkpoint = next(item for item in entries if isinstance(item, Checkpoint) and item.step == request.step)
    weights = read_weights(storage, checkpoint)
    size = 4 * sum(prod(weights.tensors[key].spec.shape) for key in weights.index.networks[0])
    if size > min(measure_spare_memory(), shutil.disk_usage(folder).free // 2):
        raise ProgramError(Reason.of("answers_no_memory"))
    files = encode_folder(storage, checkpoint, {}, "hf")
    del files[RECORD]  # its hash would read the weights again
    write_files(folder, files)


def answer_prompts(request: Request, folder: Path) -> Iterator[Json]:
    """Yield the greedy answer to each prompt."""
    prompts = read_evaluation_prompts(Path(request.prompts))
    export_checkpoint(request, folder)
    with deferring_scipy():
        from workers.inference.model import LanguageModel, start_runtime
    start_runtime(request.work.threads)
    codec = Codec(folder)
    model = LanguageModel(ModelFiles(folder))
    for prompt in prompts:
        completion = Completion(model, codec, prompt, GREEDY)
        yield {"prompt": prompt.text, "answer": "".join(completion), "is_truncated": completion.is_truncated}


def main(request: Request, folder: Path) -> None:
    """Keep the answers so far in the folder. An unexpected error's traceback goes to the rank's log."""
    answers: list[Json] = []
    try:
        for answer in answer_prompts(request, folder):
            answers.append(answer)
            write_result(folder, answers)
    except ProgramError as error:
        write_result(folder, answers, Reason.from_error(error))


if __name__ == "__main__":
    yield_to_ranks()
    main(decode(Request, sys.stdin.buffer.read()), Path(sys.argv[1]))
    os._exit(0)  # without joining MindSpore's threads
