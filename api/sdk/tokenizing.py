"""The SDK method that submits a tokenization job."""

import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from workers.common.jobfolder.dataset_layout import is_dataset_id

from ..connection import Connection, drop_none
from ..model_folder import locate_model
from ..responses import Submission


class TokenizingMethods(Connection):
    """The method of `Client` that creates token datasets."""

    def tokenize(
        self, inputs: str | Path | Sequence[str | Path], tokenizer: str | Path, output: str | Path, **options: Any
    ) -> Submission:
        """Submit a job that converts text files to a token dataset for pretraining. Nothing is uploaded.

        `inputs` and `output` are s3:// URLs, or paths that every node sees; relative paths are made absolute.
        An input may also be a dataset's hub id, as a string.
        `options` are those of `muster tokenize`, such as `ranks=16` or `column="content"`.
        """
        items = [inputs] if isinstance(inputs, str | Path) else inputs
        body = {
            "inputs": [
                each if isinstance(each, str) and is_dataset_id(each, Path()) else locate_data(each) for each in items
            ],
            "tokenizer": locate_model(tokenizer),
            "output": locate_data(output),
        }
        return self._post_idempotent("/v1/tokenize", json=drop_none(**options) | body)


def locate_data(location: str | Path) -> str:
    """Make a relative path absolute without resolving links, which may lead elsewhere on the nodes."""
    text = str(location)
    is_relative = bool(text) and "://" not in text and not text.startswith("/")
    return os.path.abspath(os.path.expanduser(text)) if is_relative else text
