"""A two-layer, byte-level MindFormers GPT-2, trained on the text of `pydoc_data.topics`."""

from pydoc_data.topics import topics

import numpy as np
from mindformers.models.gpt2 import GPT2Config, GPT2LMHeadModel
from mindspore import nn

LENGTH = 64


def windows():
    """Return sequences of LENGTH + 1 bytes for next-token prediction."""
    text = "\n".join(topics[name] for name in sorted(topics)).encode()
    codes = np.frombuffer(text, np.uint8).astype(np.int32)
    return codes[: len(codes) // (LENGTH + 1) * (LENGTH + 1)].reshape(-1, LENGTH + 1)


class WithLoss(nn.Cell):
    """MindFormers models compute their own loss. Their other outputs are not needed."""

    def __init__(self, network):
        super().__init__()
        self.network = network

    def construct(self, codes):
        found = self.network(codes)
        return found[0] if isinstance(found, tuple) else found


def build(ctx):
    config = GPT2Config(
        vocab_size=256, seq_length=LENGTH, hidden_size=128, num_layers=2, num_heads=4, max_position_embeddings=LENGTH,
        eos_token_id=0, bos_token_id=0, pad_token_id=0, compute_dtype="float32", batch_size=ctx.params["samples"],
    )  # fmt: skip
    return ctx.Program(
        network=WithLoss(GPT2LMHeadModel(config)),
        optimizer=lambda parameters: nn.AdamWeightDecay(parameters, learning_rate=0.001),
        dataset=(windows(),),
    )
