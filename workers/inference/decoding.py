"""The autoregressive loop, from a prompt to its streamed answer."""

from collections.abc import Container, Iterator, Sequence
from typing import Protocol

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.inference.chat_tokenizer import ChatTokenizer
from workers.inference.sampling import TokenSampling
from workers.numerics.state import Array
from workers.text.prompts import Prompt


class CausalModel(Protocol):
    """What the loop needs of `LanguageModel`, whose module loads MindSpore."""

    context: int
    """The maximum length of a prompt and its answer, in tokens."""

    def compute_logits(self, ids: Sequence[int]) -> Array:
        """Return the logits of the token after `ids`."""


def generate_tokens(
    model: CausalModel,
    prompt: Sequence[int],
    sampling: TokenSampling,
    stop_tokens: Container[int] = (),
    number: int = 0,
) -> Iterator[int]:
    """Yield new tokens, up to and including a stop token. Each `number` has its own random numbers."""
    if not 0 < len(prompt) < model.context:
        raise ProgramError(Reason.of("generate_context", tokens=len(prompt), most=model.context - 1))
    ids = list(prompt)
    rng = np.random.default_rng([sampling.seed, number])
    for _ in range(min(sampling.max_new_tokens, model.context - len(prompt))):
        ids.append(sampling.select_token(model.compute_logits(ids), ids, rng))
        yield ids[-1]
        if ids[-1] in stop_tokens:
            return


class Completion:
    """An answer, which is generated while it is iterated."""

    def __init__(
        self,
        model: CausalModel,
        chat_tokenizer: ChatTokenizer,
        prompt: Prompt,
        sampling: TokenSampling,
        number: int = 0,
    ) -> None:
        self._chat_tokenizer = chat_tokenizer
        self._prompt = chat_tokenizer.encode(prompt)
        self._source = generate_tokens(model, self._prompt, sampling, chat_tokenizer.stop_tokens, number)
        self.text = ""
        self.tokens = 0
        self.is_truncated = True

    def __iter__(self) -> Iterator[str]:
        """Yield the pieces of `text`."""
        for piece in self._chat_tokenizer.stream_text(self._prompt, self._count_tokens()):
            self.text += piece
            yield piece

    def _count_tokens(self) -> Iterator[int]:
        for token in self._source:
            if token in self._chat_tokenizer.stop_tokens:
                self.is_truncated = False
                return
            self.tokens += 1
            yield token
