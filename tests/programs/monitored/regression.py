"""Data and initial weights of a linear regression whose validation loss falls and then rises. Label 0 is padding."""

import numpy as np

random = np.random.default_rng(1)
WEIGHTS = [random.normal(0, 0.25, shape).astype(np.float32) for shape in [(7, 5), (7, 7), (7, 7), (3, 7)]]
TRUTH = random.normal(0, 1, (5, 3))


def make_samples(count, slope):
    x = random.normal(0, 1, (count, 5))
    return x.astype(np.float32), (slope * x @ TRUTH * (random.random((count, 3)) < 0.7)).astype(np.float32)


TRAIN, VALIDATION = make_samples(33, 1.0), make_samples(17, 0.3)
TOKENS = random.integers(0, 7, (17, 5), np.int32), random.choice(np.int32([-100, -100, *range(7)]), (17, 5))
TOKENS[1][3:6] = -100  # a whole micro-batch without labels
