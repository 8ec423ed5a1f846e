"""Selection of the next token: greedy, or seeded sampling with temperature, top-k and top-p, in transformers' order."""

from dataclasses import dataclass

import numpy as np

from workers.common.errors import ProgramError
from workers.common.messages.reason import Reason
from workers.numerics.state import Array


@dataclass(frozen=True, slots=True)
class Sampling:
    """A `temperature` of 0 is greedy, and a `top_k` of 0 keeps all tokens."""

    max_new_tokens: int
    temperature: float = 0.0
    top_k: int = 0
    top_p: float = 1.0
    seed: int = 0

    def select_token(self, logits: Array, rng: np.random.Generator) -> int:
        """Return the next token. Raises ProgramError if the logits are not finite."""
        if not np.isfinite(logits).all():
            raise ProgramError(Reason.of("generate_not_finite"))
        if not self.temperature:
            return int(logits.argmax())
        order = np.argsort(-logits, kind="stable")[: self.top_k or None]
        totals = np.exp((logits[order].astype(np.float64) - logits.max()) / self.temperature).cumsum()
        kept = totals[totals.searchsorted(self.top_p * totals[-1])]
        return int(order[totals.searchsorted(rng.random() * kept)])
