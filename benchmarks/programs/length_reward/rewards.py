"""A reward that Muster and TRL both load. That of examples/grpo has two optima, so its gain depends on the seed."""

TARGET_CHARACTERS = 20


def length(completions, **columns):
    """Return how many characters each completion is from the target, negated."""
    return [-abs(TARGET_CHARACTERS - len(completion[0]["content"])) for completion in completions]
