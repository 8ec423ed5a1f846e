"""Progress and resume hooks for scripts with a custom training loop: `from muster import script`."""

from workers.script.hooks import resume as resume
from workers.script.hooks import step as step
