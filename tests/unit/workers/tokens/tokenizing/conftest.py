"""A tokenizer, and a factory of jobs that read the folder `in` and write the folder `out`."""

import json
from pydoc_data.topics import topics

import pytest

from tests.unit.workers.tokens.tokenizing.fixtures import write_chat_tokenizer
from tests.unit.workers.tokens.tokenizing.local import LocalJob
from workers.tokens.tokenizing.settings import Settings

TEXTS = [text for text in topics["specialnames"].split("\n\n") if text.strip()][:120]
TEXTS[3:3] = ['你好，世界。"引号"\t😀\u2028', " leading and trailing \n"]


@pytest.fixture(scope="package")
def tokenizer_folder(tmp_path_factory):
    return tmp_path_factory.mktemp("tokenizer")


@pytest.fixture(scope="package")
def library(tokenizer_folder):
    """The `tokenizers` library's object for `tokenizer_folder`."""
    return write_chat_tokenizer(tokenizer_folder)


@pytest.fixture
def encode(library):
    return lambda texts: [[*library.encode(text).ids, 0] for text in texts]


@pytest.fixture
def create_job(tmp_path, tokenizer_folder, library):
    def create(files, output="out", **options):
        for name, content in files.items():
            (path := tmp_path / "in" / name).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content if isinstance(content, bytes) else content.encode())
        given = {"inputs": [str(tmp_path / "in")], "tokenizer": str(tokenizer_folder), "output": str(tmp_path / output)}
        return LocalJob(tmp_path, Settings(**given | options), output.replace("/", "-"))

    return create


def format_lines(texts, column="text"):
    return "".join(json.dumps({"id": 1, column: text}, ensure_ascii=False) + "\n" for text in texts)
