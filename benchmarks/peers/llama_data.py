"""Downloads a Hugging Face model and tokenizes Python's help topics for it. Launched by torch_run."""

import argparse
import json
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
from huggingface_hub import hf_hub_download
from tokenizers import Tokenizer


def main() -> None:
    """Write the token ids to --tokens, and the model's folder to --out."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--model", required=True)
    parser.add_argument("--tokens", type=Path, required=True)
    parser.add_argument("--out", type=Path, required=True)
    options, _ = parser.parse_known_args()
    folder = Path(options.model)
    if not folder.is_dir():
        for name in ("config.json", "tokenizer.json", "tokenizer_config.json", "model.safetensors"):
            folder = Path(hf_hub_download(options.model, name)).parent
    text = "\n".join(topics[name] for name in sorted(topics))
    np.save(options.tokens, np.array(Tokenizer.from_file(str(folder / "tokenizer.json")).encode(text).ids, np.int32))
    options.out.write_text(json.dumps({"folder": str(folder)}), encoding="utf-8")


if __name__ == "__main__":
    main()
