"""Progress and resume hooks for scripts with a custom training loop: `from muster import script`."""

from typing import TYPE_CHECKING

from muster import bring

if TYPE_CHECKING:  # editors cannot follow the dynamic import
    from muster.workers.script.told import resume as resume
    from muster.workers.script.told import step as step
else:
    _found = bring("workers.script.told")
    resume, step = _found.resume, _found.step
