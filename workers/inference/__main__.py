"""Entry point of the process that completes evaluation prompts. It reads a request, and writes to a given folder."""

import os
import shutil
import sys
from collections.abc import Iterator
from math import prod
from pathlib import Path

from workers.common.errors import ProgramError
from workers.common.messages.reason import Json, Reason
from workers.common.storage.checkpoints.lineage import (
    Checkpoint,
    read_manifest,
    read_summaries,
    select_valid_checkpoints,
)
from workers.common.storage.retrying import open_job_storage
from workers.common.wire.protocol import decode
from workers.conformance.process import measure_spare_memory, yield_to_ranks
from workers.inference.chat_tokenizer import ChatTokenizer
from workers.inference.decoding import Completion
from workers.inference.folder import ModelFiles, read_trained_settings
from workers.inference.process import CompletionRequest, write_result
from workers.inference.sampling import TokenSampling
from workers.text.prompts import read_evaluation_prompts
from workers.weights.huggingface.folder import encode_folder
from workers.weights.huggingface.metadata import encode_json, load_metadata
from workers.weights.huggingface.token_rows import RECORD
from workers.weights.reading import read_weights, write_files

GREEDY = TokenSampling(max_new_tokens=128)


def export_checkpoint(request: CompletionRequest, folder: Path) -> None:
    """Write the step's model folder, unless the model would take more than half of the spare memory or disk."""
    storage = open_job_storage(request.work.storage)
    entries = reversed(select_valid_checkpoints(read_summaries(storage, request.work.job)))
    summary = next(item for item in entries if isinstance(item, Checkpoint) and item.step == request.step)
    checkpoint = read_manifest(storage, request.work.job, summary)
    weights = read_weights(storage, checkpoint)
    size = 4 * sum(prod(weights.tensors[key].spec.shape) for key in weights.index.networks[0])
    if size > min(measure_spare_memory(), shutil.disk_usage(folder).free // 2):
        raise ProgramError(Reason.of("answers_no_memory"))
    files = encode_folder(storage, checkpoint, {}, "hf")
    metadata = load_metadata(storage, request.work.job)
    files[RECORD] = [encode_json(metadata.chat if metadata else {})]  # the whole record would hash the weights
    write_files(folder, files)


def complete_prompts(request: CompletionRequest, folder: Path) -> Iterator[Json]:
    """Yield the greedy completion of each prompt."""
    prompts = read_evaluation_prompts(Path(request.prompts))
    export_checkpoint(request, folder)
    from workers.inference.model import LanguageModel, start_runtime

    start_runtime(request.work.threads)
    chat_tokenizer = ChatTokenizer(folder, trained=read_trained_settings(folder))
    model = LanguageModel(ModelFiles(folder))
    for prompt in prompts:
        completion = Completion(model, chat_tokenizer, prompt, GREEDY)
        yield {"prompt": prompt.text, "answer": "".join(completion), "is_truncated": completion.is_truncated}


def main(request: CompletionRequest, folder: Path) -> None:
    """Keep the completions so far in the folder. An unexpected error's traceback goes to the rank's log."""
    completions: list[Json] = []
    try:
        for record in complete_prompts(request, folder):
            completions.append(record)
            write_result(folder, completions)
    except ProgramError as error:
        write_result(folder, completions, Reason.from_error(error))


if __name__ == "__main__":
    yield_to_ranks()
    main(decode(CompletionRequest, sys.stdin.buffer.read()), Path(sys.argv[1]))
    os._exit(0)  # without joining MindSpore's threads
