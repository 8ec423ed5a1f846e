"""A script under construction, and the slots from which its idioms are drawn."""

import random
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from textwrap import dedent, indent

BATCH_SIZE = 4
Condition = Callable[["Script"], bool]
IMPORTS = """
import mindspore as ms
import mindspore.dataset as ds
import numpy as np
from mindspore import nn, ops, train
"""


@dataclass
class Script:
    """Definitions use no global variable, so the statements can also be the body of `main`."""

    seed: int
    epochs: int
    batches: int
    """The full batches of one worker in one pass over its data."""
    rng: random.Random = field(default_factory=random.Random)
    """Each slot seeds it anew, so that a new idiom changes few choices of the other slots."""
    idioms: list["Idiom"] = field(default_factory=list)
    modules: set[str] = field(default_factory=lambda: {"argparse", "os"})
    definitions: list[str] = field(default_factory=list)
    statements: list[str] = field(default_factory=list)
    model_options: list[str] = field(default_factory=list)

    def has(self, *names):
        """Return whether the script has any of these idioms."""
        return any(idiom.name in names for idiom in self.idioms)

    def define(self, text):
        self.definitions.append(dedent(text).strip())

    def add(self, text, *, modules=""):
        self.statements.append(dedent(text).strip())
        self.modules.update(modules.split())

    def add_callback(self, expression):
        self.add(f"callbacks.append({expression})")

    def draw_epoch(self):
        return self.rng.randint(2, self.epochs - 1)

    def draw_step(self):
        return self.rng.randint(2, self.epochs * self.batches - 2)

    @property
    def workers(self):
        """The job's `shards`."""
        return 1 if self.has("one_worker") else 2

    @property
    def is_sharded(self):
        """Whether the workers read different data. Otherwise one plain process computes what all of them do."""
        return self.has("data_parallel")

    @property
    def is_classifier(self):
        return self.has("classification")

    @property
    def may_be_refused(self):
        return any(holds(idiom.refusable, self) for idiom in self.idioms)

    @property
    def has_reference(self):
        """Whether the guide promises the results of plain MindSpore."""
        return not any(holds(idiom.differs, self) for idiom in self.idioms)

    def list_files(self):
        """Return the texts of the project's files by name."""
        return {"train.py": self.render()}

    def render_imports(self):
        imports = "".join(f"import {name}\n" for name in sorted(self.modules)) + IMPORTS
        if self.is_sharded:
            imports += "from mindspore.communication import get_group_size, get_rank, init\n"
        return imports

    def render(self):
        names = ", ".join(idiom.name for idiom in self.idioms)
        body = "\n".join(self.statements).replace("\n#", "\n\n#")
        if self.has("main_function"):
            body = f'def main():\n{indent(body, "    ")}\n\n\nif __name__ == "__main__":\n    main()'
        header = f'"""Seed {self.seed}: {names}."""\n\n{self.render_imports().strip()}'
        return "\n\n\n".join([header, *self.definitions, body]) + "\n"


@dataclass(frozen=True)
class Idiom:
    name: str
    write: Callable[[Script], None]
    weight: float
    when: Condition | bool = True
    """Whether it fits the idioms that have been drawn."""
    refusable: Condition | bool = False
    """Whether Muster may refuse a script that has it."""
    differs: Condition | bool = False
    """Whether the guide declares a difference from plain MindSpore, such as Muster's own random numbers."""
    reruns: Condition | bool = False
    """Whether Muster may rerun an own loop that has it, instead of resuming it."""


def holds(condition, script):
    return condition(script) if callable(condition) else condition


def having(*names):
    return lambda script: script.has(*names)


def lacking(*names):
    return lambda script: not script.has(*names)


class Slot:
    """A place in the script, which takes one of `counts` different idioms after the statement `opening`."""

    def __init__(self, name, opening="", counts=(1,)):
        self.name = name
        self.opening = opening
        self.counts = counts
        self.idioms = []

    def idiom(self, weight, **declarations):
        """Register a function that writes an idiom. See Idiom for the declarations."""

        def register(write):
            self.idioms.append(Idiom(write.__name__, write, weight, **declarations))
            return write

        return register

    def copy(self, **weights):
        """Return a slot with the same idioms, some of which have other weights. A weight of 0 removes an idiom."""
        assert weights.keys() <= {idiom.name for idiom in self.idioms}
        slot = Slot(self.name, self.opening, self.counts)
        idioms = (replace(idiom, weight=weights.get(idiom.name, idiom.weight)) for idiom in self.idioms)
        slot.idioms = [idiom for idiom in idioms if idiom.weight]
        return slot

    def fill(self, script):
        script.rng.seed(f"{script.seed} {self.name}")
        if self.opening:
            script.add(self.opening)
        for _ in range(script.rng.choice(self.counts)):
            fitting = [each for each in self.idioms if not script.has(each.name) and holds(each.when, script)]
            [idiom] = script.rng.choices(fitting, [each.weight for each in fitting])
            script.idioms.append(idiom)
            idiom.write(script)
