"""Small corpora for the tests of token datasets."""

import os
from contextlib import contextmanager

import numpy as np
import pytest

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason, kinds_in
from workers.tokens.dataset import load_dataset
from workers.tokens.locations import open_location
from workers.tokens.manifest import MANIFEST_FILE, Manifest
from workers.tokens.megatron import MegatronWriter
from workers.tokens.pinning import JobFiles

END = 2


def make_documents(count, seed=0):
    generator = np.random.default_rng(seed)
    return [[*generator.integers(3, 1000, generator.integers(1, 30)).tolist(), END] for _ in range(count)]


def join(documents):
    return [token for document in documents for token in document]


def write_pair(prefix, documents, dtype="uint16", environment=None):
    with MegatronWriter(dtype) as writer:
        writer.add_documents(join(documents), [len(document) for document in documents])
        return writer.publish(open_location(prefix, environment or {}))


def write_output(folder, parts, environment=None, **fields):
    """Write lists of documents as `muster tokenize` would."""
    written = [write_pair(f"{folder}/part-{n:05}", each, environment=environment) for n, each in enumerate(parts)]
    defaults = {"dtype": "uint16", "vocab_size": 1000, "end_token": END, "tokenizer": "t", "tokenizer_digest": "d"}
    manifest = Manifest(parts=tuple(written), **defaults | fields)
    open_location(f"{folder}/{MANIFEST_FILE}", environment or {}).write(manifest.encode())


def load(files, access=None, **options):
    return load_dataset(access or JobFiles({}), files, **{"length": 1, "mask_documents": False} | options)


def read_tokens(dataset):
    """Return the tokens that all samples cover, after checking that each sample's labels are its shifted ids."""
    dataset.prefetch(range(len(dataset)))
    samples = [dataset[index] for index in range(len(dataset))]
    tokens = [int(samples[0][0][0]), *join(labels.tolist() for _, _, labels in samples)]
    assert join(ids.tolist() for ids, _, _ in samples) == tokens[:-1]
    return tokens


def edit_middle(path):
    """Change one bit, and the modification time even if the clock is coarse."""
    data = bytearray(path.read_bytes())
    data[len(data) // 4 * 2] ^= 1
    path.write_bytes(data)
    touch(path)


def touch(path):
    os.utime(path, ns=(0, path.stat().st_mtime_ns + 10**9))


@contextmanager
def refused(code, *named, kind=ProgramError):
    """Expect an error that has this code, and whose text has each of `named`."""
    with pytest.raises(kind) as raised:
        yield
    why = Reason.from_error(raised.value)
    assert code in kinds_in(why), why
    assert [name for name in named if str(name) not in why] == [], why
