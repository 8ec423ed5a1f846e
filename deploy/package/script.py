"""Progress and resume hooks for scripts with a custom training loop: `from muster import script`."""

from typing import TYPE_CHECKING

from muster import bring

if TYPE_CHECKING:  # editors cannot follow the dynamic import
    from muster.workers.script.hooks import resume as resume
    from muster.workers.script.hooks import step as step
else:
    _module = bring("workers.script.hooks")
    resume = _module.resume
    step = _module.step
