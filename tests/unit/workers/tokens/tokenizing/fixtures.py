"""Small tokenizers.

`python -m tests.unit.workers.tokens.tokenizing.fixtures` writes the expected parts with megatron-core.
"""

import json
from pathlib import Path
from pydoc_data.topics import topics

from tokenizers import Tokenizer, models, pre_tokenizers, processors, trainers

FOLDER = Path(__file__).parent
SPECIAL_TOKENS = ["<|endoftext|>", "<|im_end|>", "<s>"]
WORD_TEXTS = ["w7 w8 w65498", "w9", "w65498 w1 w2 w3"]
VOCABULARY_SIZES = {"uint16": 65499, "int32": 65500}
"""The sizes on either side of Megatron's choice."""


def write_chat_tokenizer(folder, *, adds_bos=False, eos="<|im_end|>"):
    """Write a byte-level tokenizer like a Qwen chat model's, with padding and truncation stored. Return it without."""
    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    alphabet = pre_tokenizers.ByteLevel.alphabet()
    trainer = trainers.BpeTrainer(
        vocab_size=400, special_tokens=SPECIAL_TOKENS, initial_alphabet=alphabet, show_progress=False
    )
    tokenizer.train_from_iterator([topics["assignment"]], trainer)
    if adds_bos:
        tokenizer.post_processor = processors.TemplateProcessing("<s> $A", special_tokens=[("<s>", 2)])
    plain = Tokenizer.from_str(tokenizer.to_str())
    tokenizer.enable_truncation(8)
    tokenizer.enable_padding(length=300)
    folder.mkdir(exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": eos}))
    return plain


def write_word_tokenizer(folder, size):
    """Write a tokenizer in which the word wN has the id N, and the end-of-text token the id 0."""
    tokenizer = Tokenizer(models.WordLevel({"</s>": 0} | {f"w{index}": index for index in range(1, size)}, "</s>"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    folder.mkdir(exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"), pretty=False)
    (folder / "tokenizer_config.json").write_text('{"eos_token": "</s>"}')


if __name__ == "__main__":
    from tests.support.datasets.megatron_files import call_megatron

    documents = [[[*(int(word[1:]) for word in text.split()), 0]] for text in WORD_TEXTS]
    call_megatron({FOLDER / dtype: {"dtype": dtype, "documents": documents} for dtype in VOCABULARY_SIZES}, [])
