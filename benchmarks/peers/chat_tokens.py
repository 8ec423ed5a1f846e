"""Reference token ids and loss masks from transformers.

Muster aligns character spans. This reference instead counts the tokens of each conversation prefix, which is valid for
prefix-stable templates such as SmolLM2's.
"""

import argparse
import json
from pathlib import Path
from typing import Any

from transformers import AutoTokenizer, PreTrainedTokenizerFast


def encode_chat(tokenizer: Any, messages: list[dict[str, str]]) -> tuple[list[int], list[int]]:
    """Return the token ids and the unshifted labels."""
    ids = tokenizer.apply_chat_template(messages)["input_ids"]
    labels = [-100] * len(ids)
    for index, message in enumerate(messages):
        if message["role"] == "assistant":
            prompt = tokenizer.apply_chat_template(messages[:index], add_generation_prompt=True)["input_ids"]
            # Leading whitespace of an answer may merge with the prompt's last token.
            start = next((place for place, token in enumerate(prompt) if token != ids[place]), len(prompt))
            end = ids.index(tokenizer.eos_token_id, start) + 1
            labels[start:end] = ids[start:end]
    return ids, labels


def main() -> None:
    """Encode a JSON list of conversations."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("--model", "--chats", "--out"):
        parser.add_argument(name, type=Path, required=True)
    options, _ = parser.parse_known_args()
    chats = json.loads(options.chats.read_bytes())
    results = {}
    fast, auto, repaired = (
        loader.from_pretrained(options.model) for loader in (PreTrainedTokenizerFast, AutoTokenizer, AutoTokenizer)
    )
    repaired.backend_tokenizer.pre_tokenizer = fast.backend_tokenizer.pre_tokenizer
    for name, tokenizer in (("fast", fast), ("auto", auto), ("repaired", repaired)):
        results[name] = [encode_chat(tokenizer, messages) for messages in chats]
    options.out.write_text(json.dumps(results))


if __name__ == "__main__":
    main()
