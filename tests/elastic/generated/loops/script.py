"""A script with its own training loop, whose idioms write into several sections."""

from collections import defaultdict
from dataclasses import dataclass, field
from textwrap import dedent, indent

from tests.elastic.generated.script import Script, holds
from tests.resume.harness import SHAPES


@dataclass
class LoopScript(Script):
    sections: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    """Statements by their place in the script. See phases.py."""
    batches_expression: str = ""
    """What the inner loop iterates over."""

    def fill(self, section, *slots):
        """Draw the idioms of slots. Their calls of `add` write into this section."""
        self.statements = self.sections[section]
        for slot in slots:
            slot.fill(self)

    def add_to(self, section, *blocks):
        self.sections[section].append(join(*blocks))

    def render_section(self, name):
        return "\n".join(self.sections[name])

    def format_print(self, text):
        """Return a statement that prints an f-string once, whatever the number of ranks."""
        statement = f'print(f"{text}")'
        return nest("if rank == 0:", statement) if self.is_sharded else statement

    @property
    def may_be_rerun(self):
        return any(holds(idiom.reruns, self) for idiom in self.idioms)

    def list_files(self):
        return super().list_files() | {"kit.py": (SHAPES / "kit.py").read_text()}

    def render_imports(self):
        optim = "from mindspore.experimental import optim\n" if self.has("experimental_optimizer") else ""
        return f"{super().render_imports()}{optim}from kit import point\n"


def join(*blocks):
    return "\n".join(dedent(block).strip() for block in blocks if block)


def nest(header, *blocks):
    return f"{header}\n{indent(join(*blocks), '    ')}"
