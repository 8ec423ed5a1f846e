"""Progress and resume hooks for scripts with a custom training loop: `from muster import script`."""

from workers.script.told import resume as resume
from workers.script.told import step as step
