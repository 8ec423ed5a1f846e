"""Generates the fixtures in this folder with their writers: `python -m tests.unit.workers.tokens.writers.generate`.

It needs datatrove (0.10.1), litdata (0.2.78), and llm.c's folder dev/data (commit f1e2ace) in PYTHONPATH.
"""

import tempfile
from pathlib import Path

FOLDER = Path(__file__).parent
DOCUMENTS = {
    "uint16": [[5, 6, 7, 1], [999, 1], [8, 9, 1], [1], [10, 11, 12, 13, 1]],
    "uint32": [[70_000, 6, 1], [65_536, 1], [7, 8, 9, 1]],
}
"""The vocabulary's size decides the type. Each document ends with the token 1."""
LLMC_DOCUMENTS = {"gpt-2": [[50256, 5, 6], [50256, 7], [50256, 8, 9]], "llama-3": [[128000, 70_000, 6], [128000, 7]]}


def write_datatrove():
    from datatrove.data import Document
    from datatrove.pipeline.tokens.tokenizer import DocumentTokenizer
    from tokenizers import Tokenizer, models, pre_tokenizers

    for name, documents in DOCUMENTS.items():
        size = max(map(max, documents)) + 1
        tokenizer = Tokenizer(models.WordLevel({str(token): token for token in range(size)}, "0"))
        tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
        texts = [Document(" ".join(map(str, tokens[:-1])), str(number)) for number, tokens in enumerate(documents)]
        with tempfile.NamedTemporaryFile(suffix=".json") as file:
            tokenizer.save(file.name)
            step = DocumentTokenizer(
                str(FOLDER / "datatrove" / name), file.name, eos_token="1", shuffle_documents=False
            )
            assert step.tokenizer  # loads it
        step.tokenizer_name_or_path = "example/numbers"
        step.run(iter(texts))


def write_llmc():
    from data_common import write_datafile, write_evalfile

    for model, documents in LLMC_DOCUMENTS.items():
        write_datafile(FOLDER / "llmc" / f"{model}.bin", [token for tokens in documents for token in tokens], model)
    write_evalfile(FOLDER / "llmc" / "hellaswag_val.bin", [{"label": 0, "ctx_tokens": [5], "ending_tokens": [[6]] * 4}])


def write_litdata():
    import torch
    from litdata.streaming.cache import Cache
    from litdata.streaming.item_loader import TokensLoader

    cache = Cache(str(FOLDER / "litdata"), chunk_size=2049, item_loader=TokensLoader())
    for number, tokens in enumerate([[5, 6, 7, 1], [8, 9, 1]]):
        cache[number] = torch.tensor(tokens, dtype=torch.int32)
    cache.done()
    cache.merge()


if __name__ == "__main__":
    write_datatrove()
    write_llmc()
    write_litdata()
