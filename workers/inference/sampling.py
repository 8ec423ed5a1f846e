"""Selection of the next token, greedy or by seeded sampling, with transformers' filters in transformers' order."""

import math
import reprlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.numerics.state import Array

FILTERS = {"temperature": 1.0, "top_k": 50, "top_p": 1.0, "min_p": 0.0}
"""The settings of generation_config.json that need `do_sample`, with transformers' defaults."""
RANGES = {
    "temperature": (0, math.inf),
    "top_k": (0, math.inf),
    "top_p": (0, 1),
    "min_p": (0, 1),
    "repetition_penalty": (1e-6, math.inf),
    "max_new_tokens": (1, math.inf),
}
INTEGERS = ("top_k", "max_new_tokens")
WITHOUT_EFFECT = (
    *("bos_token_id", "eos_token_id", "pad_token_id", "do_sample", "_from_model_config", "transformers_version"),
    *("use_cache", "cache_implementation", "output_attentions", "output_hidden_states", "output_scores"),
)
"""Settings that are read elsewhere, or do not change the tokens."""
NEUTRAL_AT_1 = ("num_beams", "num_beam_groups", "num_return_sequences", "typical_p", "length_penalty")


@dataclass(frozen=True, slots=True)
class TokenSampling:
    """A `temperature` of 0 is greedy, and a `top_k` of 0 keeps all tokens."""

    max_new_tokens: int
    temperature: float = 0.0
    top_k: int = 0
    top_p: float = 1.0
    seed: int = 0
    min_p: float = 0.0
    repetition_penalty: float = 1.0

    def select_token(self, logits: Array, ids: Sequence[int], rng: np.random.Generator) -> int:
        """Return the token after `ids`. Raises ProgramError if the logits are not finite."""
        tokens, weights = self.list_candidates(logits, ids)
        totals = weights.cumsum()
        return int(tokens[totals.searchsorted(rng.random() * totals[-1])])

    def list_candidates(self, logits: Array, ids: Sequence[int]) -> tuple[Array, Array]:
        """Return the tokens that may follow `ids`, and their probabilities relative to the most likely one."""
        if not np.isfinite(logits).all():
            raise ProgramError(Reason.of("generate_not_finite"))
        logits = self._penalize(logits, ids)
        if not self.temperature:
            return np.array([logits.argmax()]), np.ones(1)
        order = np.argsort(-logits, kind="stable")
        if 0 < self.top_k < len(order):
            order = order[logits[order] >= logits[order[self.top_k - 1]]]
        weights = np.exp((logits[order].astype(np.float64) - logits.max()) / self.temperature)
        totals = weights.cumsum()
        within_top_p = int(totals.searchsorted(self.top_p * totals[-1])) + 1
        above_min_p = int((weights >= self.min_p).sum())
        count = min(within_top_p, above_min_p)
        return order[:count], weights[:count]

    def _penalize(self, logits: Array, ids: Sequence[int]) -> Array:
        """Lower the logit of each token of the prompt and of the answer so far."""
        if self.repetition_penalty == 1:
            return logits
        seen = np.unique(ids)
        penalized = logits.copy()
        penalized[seen] *= np.where(logits[seen] < 0, self.repetition_penalty, 1 / self.repetition_penalty)
        return penalized


def read_generation_config(config: Mapping[str, Any], temperature: float | None) -> tuple[dict[str, Any], list[str]]:
    """Return the fields of `TokenSampling` in a generation_config.json, and its settings that are not applied.

    A `temperature` overrides `do_sample`. Raises ProgramError for an invalid value.
    """
    given = {name: value for name, value in config.items() if value is not None and name not in WITHOUT_EFFECT}
    does_sample = config.get("do_sample") if temperature is None else temperature > 0
    supported = [name for name in RANGES if does_sample or name not in FILTERS]
    applied = {name: given[name] for name in supported if name in given}
    for name, value in applied.items():
        least, most = RANGES[name]
        is_number = type(value) is int or (type(value) is float and name not in INTEGERS)
        if not (is_number and least <= value <= most):
            raise ProgramError(Reason.of("generate_config_value", name=name, value=reprlib.repr(value)))
    others = [name for name, value in given.items() if name not in applied and not _is_neutral(name, value)]
    return (FILTERS if does_sample else {}) | applied, others


def _is_neutral(name: str, value: Any) -> bool:
    return bool(value == 1) if name in NEUTRAL_AT_1 else not value
