"""Seeded drawing of a script with its own training loop, and of the kills that interrupt its job."""

import random
from dataclasses import dataclass

from tests.elastic.generated.loops import monitoring, phases, shared, steps
from tests.elastic.generated.loops.script import LoopScript

SECTIONS = (
    ("start", (shared.LAYOUT, shared.MODE, shared.THREADS, shared.LAUNCH, *shared.DATA)),
    ("network", (*shared.NETWORK, shared.LOSS)),
    ("optimizer", (shared.SCHEDULE, shared.OPTIMIZER, steps.COMPILATION, steps.STEP)),
    ("loop", (steps.BATCHES, steps.AUGMENTATION, monitoring.MONITOR, monitoring.EVALUATION, monitoring.CONTROL)),
    ("start", (shared.FOLDER, shared.PREPARATION, monitoring.LOG)),
    ("loop", (monitoring.STOPPING,)),
    ("start", (phases.PHASES, shared.ENDING, shared.EXIT)),
)
"""The slots in the order of drawing. The folder follows all idioms that may cause a rerun."""
NESTED_SLOTS = steps.GRADIENTS, shared.CELL
FIRST_KILL_POINT = "step-13"
"""By then, the first checkpoint has its witness."""


@dataclass(frozen=True)
class Kills:
    progress: tuple[float, ...]
    """For each kill, the share of the possible points that precede it. A loop may stop early, so it is no step."""
    checkpoint_steps: int

    def find_points(self, points):
        """Return the points of the kills in order, given all points that the script passes."""
        possible = points[points.index(FIRST_KILL_POINT) :]
        return list(dict.fromkeys(possible[int(share * len(possible))] for share in self.progress))


def draw_script(seed):
    rng = random.Random(f"{seed} length")
    script = LoopScript(seed, epochs=rng.randint(5, 7), batches=rng.randint(4, 5))
    for section, slots in SECTIONS:
        script.fill(section, *slots)
    return script


def draw_kills(script):
    rng = random.Random(f"{script.seed} kill")
    progress = tuple(sorted(rng.random() for _ in range(rng.randint(1, 2))))
    # Muster sees no gradient in a graph, so accumulation may count fewer steps, and must still have a checkpoint.
    has_fewer_steps = script.has("accumulation") and script.has("jit_step")
    return Kills(progress, checkpoint_steps=2 if has_fewer_steps else rng.randint(2, 5))
