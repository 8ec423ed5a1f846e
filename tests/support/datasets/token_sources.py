"""Token datasets with a tokenizer, in the form that `muster tokenize` writes, without running its job."""

import hashlib
import math
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.unit.workers.tokens.corpora import join, write_output
from workers.text.tokenizer import Tokenizer, list_tokenizer_files
from workers.tokens.catalog import Catalog, describe_listing
from workers.tokens.listing import list_token_files
from workers.tokens.locations import open_location
from workers.tokens.manifest import TOKENIZER_FOLDER


def write_source(folder, model, texts):
    """Tokenize texts with a model's tokenizer, and return the folder as text."""
    tokenizer = Tokenizer(model)
    documents = [join(tokenizer.encode_text([text])) for text in texts]
    (folder / TOKENIZER_FOLDER).mkdir(parents=True)
    for path in list_tokenizer_files(model):
        shutil.copy(path, folder / TOKENIZER_FOLDER)
    digest = hashlib.sha256((model / "tokenizer.json").read_bytes()).hexdigest()
    identity = {"tokenizer": model.name, "tokenizer_digest": digest, "vocab_size": len(tokenizer.get_vocabulary())}
    write_output(folder, [documents], end_token=documents[0][-1], **identity)
    return str(folder)


def read_catalog(
    files: str | Path | Sequence[str | Path], environment: Mapping[str, str], timeout: float = math.inf
) -> Catalog:
    """Describe the folders, prefixes, files or globs in `files`, which are absolute paths or s3:// URLs.

    Raises ProgramError for invalid files, and StorageUnavailable after an outage of `timeout` seconds.
    """
    names = [files] if isinstance(files, str | Path) else files
    return describe_listing(list_token_files([open_location(name, environment, timeout) for name in names]))
