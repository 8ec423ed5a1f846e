"""Generates the fixtures in this folder with megatron-core's writer.

Run `python -m tests.unit.workers.tokens.megatron.generate`.

documents.json has the tokens that its reader returns for them.
"""

import json
from pathlib import Path

from tests.support.datasets.megatron_files import call_megatron

FOLDER = Path(__file__).parent
END = 2
LARGEST = {
    "uint8": 255,
    "int8": 127,
    "int16": 32767,
    "uint16": 65535,
    "int32": 2**31 - 1,
    "int64": 2**31 - 1,
    "float32": 2**24,
    "float64": 2**31 - 1,
}


def list_documents(largest):
    """Return documents of one and of several sequences, with both kinds of empty document between them."""
    return [[[5, largest, 0, END]], [], [[7, 8], [], [9, 10, 11, END]], [[]], [[END]], [[largest - 1, 12, END]], []]


def main():
    pairs = {FOLDER / name: {"dtype": name, "documents": list_documents(each)} for name, each in LARGEST.items()}
    multimodal = {FOLDER / "multimodal": {"dtype": "int32", "documents": list_documents(9), "multimodal": True}}
    plain = {FOLDER / "plain": {"dtype": "uint16", "documents": [[[5, 65535, END]], [[]], [[7, 8, 9, END]]]}}
    documents = call_megatron(pairs | multimodal | plain, [*pairs])
    lines = (f'"{name}": {json.dumps(each)}' for name, each in zip(LARGEST, documents, strict=True))
    (FOLDER / "documents.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
