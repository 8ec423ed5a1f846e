"""Token datasets for the model of tiny_chat_model.py, as `muster tokenize` writes them."""

import shutil
from random import Random

from tests.support.datasets.tiny_chat_model import VOCABULARY
from tests.unit.workers.tokens.corpora import write_output
from workers.tokens.manifest import TOKENIZER_FOLDER

END = VOCABULARY - 1


def write_source(folder, model, parts):
    """Write parts of 1,000 tokens each, with the tokenizer of a model folder. Their last documents differ."""
    endings = [[*Random(f"{folder.name} {number}").sample(range(99), 99), END] for number in range(parts)]
    documents = [[*[[*range(99), END]] * 9, last] for last in endings]
    write_output(folder, documents, vocab_size=VOCABULARY, end_token=END)
    shutil.copytree(model, folder / TOKENIZER_FOLDER, ignore=shutil.ignore_patterns("config.json", "*.safetensors"))
    return folder
