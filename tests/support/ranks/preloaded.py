"""What the tests' own fork servers load: the same as that of a program's ranks."""

import workers.rank.session  # noqa: F401
from workers.rank.preloading import preload

preload()
