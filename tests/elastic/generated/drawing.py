"""Seeded drawing of a script, and of the failure that interrupts its job."""

import random
from dataclasses import dataclass

from tests.elastic.generated.idioms import callbacks, cells, data, networks, setup, training
from tests.elastic.generated.script import Script

START = (
    setup.LAYOUT,
    setup.MODE,
    setup.LAUNCH,
    setup.FOLDER,
    setup.PREPARATION,
    data.TASK,
    data.LABELS,
    data.SOURCE,
    data.TRANSFORMS,
    data.BATCHING,
    data.REPEAT,
    data.VALIDATION,
    networks.NETWORK,
    networks.WEIGHTS,
    networks.LOSS,
    networks.SCHEDULE,
    networks.OPTIMIZER,
)
"""The slots that do not depend on the kind of training loop."""
MODEL_TRAINING = (
    cells.CELL,
    callbacks.MONITOR,
    callbacks.LOG,
    callbacks.CALLBACKS,
    training.LOOP,
    training.ENDING,
    training.EXIT,
)


@dataclass(frozen=True)
class Kill:
    progress: float
    """The share of the steps before the kill. A callback may stop the training early, so it is no step number."""
    victims: tuple[int, ...]
    """Rank 0 runs the callbacks. If no rank survives, the job continues from a checkpoint."""
    is_replaced: bool
    """Whether a new rank starts."""
    checkpoint_steps: int

    def find_step(self, steps):
        return 1 + int(self.progress * (steps - 1))


def draw_script(seed):
    rng = random.Random(f"{seed} length")
    script = Script(seed, epochs=rng.randint(5, 9), batches=rng.randint(3, 5))
    for slot in (*START, *MODEL_TRAINING):
        slot.fill(script)
    return script


def draw_kill(script):
    rng = random.Random(f"{script.seed} kill")
    victims = rng.choice([(0,), (0,), (0,), (1,), (0, 1)]) if script.workers == 2 else (0,)
    is_replaced = len(victims) == script.workers or rng.random() < 0.3
    return Kill(rng.uniform(0, 0.9), victims, is_replaced, checkpoint_steps=rng.randint(3, 8))
