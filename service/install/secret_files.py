"""Credentials from a mounted directory, which lets control plane replicas run without a shared home directory.

The home directory holds symbolic links to the mounted files, so every reader finds them at their usual paths.
"""

import re
from collections.abc import Collection
from pathlib import Path

from service.errors import Unsupported
from service.settings import ROLES, read_credential

RAY_TOKEN = "ray.token"
"""Ray reads this file itself, so it must have no byte-order mark."""
JOIN_TOKEN = "join.token"
KEY = "secrets.key"
OIDC_SECRET = "oidc.secret"
ROLE_TOKENS = tuple(f"{role}.token" for role in ROLES)
FILES = (*ROLE_TOKENS, RAY_TOKEN, JOIN_TOKEN, KEY, OIDC_SECRET)
REQUIRED = {
    "ray": (RAY_TOKEN,),
    "node": (RAY_TOKEN,),
    "controller": (RAY_TOKEN, KEY),
    "tracker": (KEY,),
    "api": (*ROLE_TOKENS, RAY_TOKEN, KEY),
}
"""The files that each component reads. A machine need not mount the others."""
TOKEN_FORM = r"[!-~]{32,}", "at least 32 printable ASCII characters without spaces"
KEY_FORM = r"[0-9a-fA-F]{64}", "64 hexadecimal digits"


def link_secrets(home: Path, folder: Path) -> None:
    """Link the home directory to the files in `folder`, which may appear later. Raises Unsupported on a conflict."""
    folder = folder.absolute()
    if not folder.is_dir() or folder.resolve() == home.resolve():
        raise Unsupported(f"--secrets {folder}: must be an existing directory other than the home directory")
    own = [name for name in FILES if (home / name).exists() and not is_mounted(home / name)]
    if own:
        raise Unsupported(f"--secrets {folder}: {home} has its own {', '.join(own)}; move the files there first")
    home.mkdir(parents=True, exist_ok=True, mode=0o700)
    for name in FILES:
        link = home / name
        if not (is_mounted(link) and link.readlink() == folder / name):
            link.unlink(missing_ok=True)
            link.symlink_to(folder / name)


def is_mounted(path: Path) -> bool:
    """Return whether the operator supplies this file of the home directory, so that Muster must not write it."""
    return path.is_symlink()


def is_token(text: str) -> bool:
    """Return whether a text is long enough to serve as a token."""
    return re.fullmatch(TOKEN_FORM[0], text) is not None


def read_optional(path: Path) -> str:
    """Return the content of a credential file, or an empty string if it does not exist."""
    try:
        return read_credential(path)
    except FileNotFoundError:
        return ""


def check_secrets(home: Path, parts: Collection[str]) -> None:
    """Raise Unsupported if a mounted file that these components need is missing, malformed or a duplicate."""
    needed = {name for part in parts for name in REQUIRED[part]}
    if "api" in parts and (home / JOIN_TOKEN).exists():
        needed.add(JOIN_TOKEN)
    seen: dict[str, Path] = {}
    for link in (home / name for name in FILES if name in needed and is_mounted(home / name)):
        value = read_optional(link)
        path = link.readlink()
        pattern, form = KEY_FORM if link.name == KEY else TOKEN_FORM
        if not re.fullmatch(pattern, value):
            state = "malformed" if value else "missing or empty"
            raise Unsupported(f"{path} is {state}; it must hold {form}, such as the output of `openssl rand -hex 32`")
        if link.name == RAY_TOKEN and not link.read_bytes().startswith(value.encode()):  # Ray reads this file itself
            raise Unsupported(f"{path} must begin with the token; save it as ASCII, without a byte-order mark")
        if seen.setdefault(value, path) != path:  # a node or a user would hold a more privileged credential
            raise Unsupported(f"{path} has the same content as {seen[value]}; generate a different value for each")
