"""The times that a rank of an on-policy job reports, with the sequence lengths that make them comparable."""

import msgspec


class RolloutTimes(msgspec.Struct, frozen=True):
    """Values of one step, or medians of recent steps. They exclude reward functions and waits for other ranks."""

    seconds: float = 0.0
    """Decoding time per step, which depends on the lengths of the completions."""
    token_seconds: float = 0.0
    """Time for one of the first tokens of a full rollout batch, which does not. 0 if the rank decoded none."""
    prompt_length: float = 0.0
    """The tokens in the longest prompt of such a batch."""
    trained_length: float = 0.0
    """The root mean square of the micro-batches' padded lengths, in tokens."""
