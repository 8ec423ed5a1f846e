"""Writes and reads token files with megatron-core, in the PyTorch environment: see `call_megatron`.

megatron-core is installed on first use, without its dependencies, into a folder of its own.
"""

import json
import subprocess
import sys
import types
from pathlib import Path
from typing import Any

PACKAGE = "megatron-core==0.16.1"
"""The latest release for Python 3.11."""
FOLDER = Path(__file__).resolve().parents[3] / ".tools" / PACKAGE.replace("==", "-")


def call_megatron(write: dict[Path, dict[str, Any]], read: list[Path]) -> list[list[list[int]]]:
    """Write and then read pairs of files by their prefixes. Return the tokens of each document that was read.

    A value of `write` has the NumPy type's name in `dtype`, and `documents`, each a list of sequences of tokens.
    It may set `multimodal`.
    """
    from benchmarks.peers.torch_run import FOR_EXPORTS, install_packages, run_uv

    python = install_packages(FOR_EXPORTS)
    if not (FOLDER / "megatron").exists():
        run_uv([PACKAGE], "--no-deps", f"--target={FOLDER}")
    request = json.dumps({"write": {str(prefix): each for prefix, each in write.items()}, "read": [*map(str, read)]})
    done = subprocess.run([python, "-I", __file__], input=request, text=True, stdout=subprocess.PIPE, check=True)
    documents: list[list[list[int]]] = json.loads(done.stdout.splitlines()[-1])
    return documents


def _import_indexed_dataset() -> Any:
    """Import the module without its packages' `__init__.py`, which load Triton and the whole training stack."""
    for name in ("megatron", "megatron.core", "megatron.core.datasets"):
        package = types.ModuleType(name)
        package.__path__ = [str(FOLDER.joinpath(*name.split(".")))]
        sys.modules[name] = package
    utilities = types.ModuleType("megatron.core.utils")  # the module takes only a logging function from it
    utilities.__dict__["log_single_rank"] = lambda *_: None
    sys.modules[utilities.__name__] = utilities
    return __import__("megatron.core.datasets.indexed_dataset", fromlist=["IndexedDataset"])


def _write_pair(module: Any, prefix: str, dtype: str, documents: list[Any], multimodal: bool = False) -> None:
    import numpy as np
    import torch

    builder = module.IndexedDatasetBuilder(f"{prefix}.bin", getattr(np, dtype), multimodal)
    for document in documents:
        for sequence in document:
            builder.add_item(torch.tensor(sequence))
        builder.end_document()
    builder.finalize(f"{prefix}.idx")


def _read_pair(module: Any, prefix: str) -> list[list[int]]:
    dataset = module.IndexedDataset(prefix)
    borders = dataset.document_indices.tolist()
    documents = map(range, borders, borders[1:])
    return [[token for sequence in each for token in dataset[sequence].tolist()] for each in documents]


def main() -> None:
    """Perform the request on standard input."""
    request = json.load(sys.stdin)
    module = _import_indexed_dataset()
    for prefix, content in request["write"].items():
        _write_pair(module, prefix, **content)
    sys.stdout.write(json.dumps([_read_pair(module, prefix) for prefix in request["read"]]) + "\n")


if __name__ == "__main__":
    main()
