"""The public `muster` package for a source checkout. It mirrors the installed package, deploy/package."""

from workers.program import Context as Context
