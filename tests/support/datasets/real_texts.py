"""Real text from installed packages, tokenized for pretraining. None of it is stored in this repository.

| Source | Text | Authors and license |
|---|---|---|
| `prose` | Docstrings of SciPy and scikit-learn, without their examples | Their developers; BSD-3-Clause |
| `code` | Python modules of Ray | The Ray authors; Apache-2.0 |
| Summaries | Signatures and first docstring lines of all three | As above |
"""

import json
import re
import textwrap
from collections.abc import Iterable, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
from tokenizers import Tokenizer, models, pre_tokenizers, trainers

DOCSTRING = re.compile(r'^( *)r?"""(.*?)"""', re.DOTALL | re.MULTILINE)
EXAMPLES = re.compile(r"^(Examples\n-+|\s*>>>)", re.MULTILINE)
SUMMARY = re.compile(r'def (\w+\(.*\).*):\n *r?"""\s*([A-Z].*?\.)(?:"""|\n)')
MIN_CHARACTERS = 200
MAX_CHARACTERS = 50_000
"""Longer modules are mostly generated."""
END_TOKEN = "<|endoftext|>"


def write_tokens(folder: Path, max_bytes: int, vocab_size: int) -> dict[str, Any]:
    """Write the tokens of each source's first `max_bytes` as NAME.npy, and return the recipe's params for them."""
    sources = {"prose": [*_take_bytes(read_prose(), max_bytes)], "code": [*_take_bytes(read_code(), max_bytes)]}
    tokenizer = _train_tokenizer((text for texts in sources.values() for text in texts), vocab_size)
    end_token = tokenizer.token_to_id(END_TOKEN)
    for name, texts in sources.items():
        tokens = [token for each in tokenizer.encode_batch_fast(texts) for token in (*each.ids, end_token)]
        np.save(folder / f"{name}.npy", np.array(tokens, np.uint16))
    return {"sources": {name: str(folder / f"{name}.npy") for name in sources}, "end_token": end_token}


def read_prose() -> Iterator[str]:
    """Yield the distinct docstrings of scikit-learn and SciPy."""
    seen = set()
    for source in _read_modules("sklearn", "scipy"):
        for indent, body in DOCSTRING.findall(source):
            text = EXAMPLES.split(textwrap.dedent(indent + body))[0].strip()
            if len(text) >= MIN_CHARACTERS and text not in seen:
                seen.add(text)
                yield text


def read_summaries() -> list[tuple[str, str]]:
    """Return functions' signatures with the first lines of their docstrings. No signature or line occurs twice."""
    found = dict(pair for source in _read_modules("sklearn", "scipy", "ray") for pair in SUMMARY.findall(source))
    return [(signature, line) for line, signature in {line: signature for signature, line in found.items()}.items()]


def read_code() -> Iterator[str]:
    """Yield the modules of Ray."""
    return (source for source in _read_modules("ray") if MIN_CHARACTERS <= len(source) <= MAX_CHARACTERS)


def _read_modules(*packages: str) -> Iterator[str]:
    """Yield the source of each module, without tests and vendored packages. No package is imported."""
    for package in packages:
        root = Path(find_spec(package).origin).parent
        for path in sorted(root.rglob("*.py")):
            if not {"tests", "thirdparty_files", "externals"} & set(path.relative_to(root).parts):
                yield path.read_text("utf-8")


def _take_bytes(texts: Iterable[str], max_bytes: int) -> Iterator[str]:
    """Yield texts until they would take `max_bytes` as JSON Lines."""
    for text in texts:
        yield text
        max_bytes -= len(json.dumps({"text": text}, ensure_ascii=False).encode()) + 1
        if max_bytes <= 0:
            return


def _train_tokenizer(texts: Iterable[str], vocab_size: int) -> Tokenizer:
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=vocab_size, special_tokens=[END_TOKEN], initial_alphabet=alphabet, show_progress=False
    )
    tokenizer.train_from_iterator(texts, trainer)
    return tokenizer
