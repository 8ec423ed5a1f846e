"""Per-job, per-rank seeding of `random` and NumPy, so that an unseeded script repeats its setup after a restart."""

import random

import numpy as np


def seed_generators(job: str, rank: int, *, is_resumable: bool) -> None:
    """Give each rank its own streams, as under msrun: forked ranks would otherwise share NumPy's state.

    A resumable script gets the same streams, and so the same initial weights and data split, in every attempt.
    """
    random.seed(f"{job}/{rank}" if is_resumable else None)
    np.random.seed([random.getrandbits(32) for _ in range(4)])
