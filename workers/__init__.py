"""The data plane: hosts, rank processes, collectives and checkpoints."""


def get_package_name() -> str:
    """Return this package's current name. It yields `workers` to a program's package (see user_modules.py)."""
    return __name__
