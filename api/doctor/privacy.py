"""Masking of credentials, and of the names, addresses and paths that identify a machine or its users."""

import os
import pwd
import re
import socket
from collections.abc import Collection, Mapping
from contextlib import suppress

from workers.common.redaction import HUB_TOKEN, MASK, SECRET_NAME, redact_urls

SHORT_SECRET_NAME = re.compile(r"(^|_)(AK|SK|PAT|PASS|KEY_ID)$", re.IGNORECASE)
MIN_SECRET_CHARACTERS = 5
"""A shorter value, such as the 1 of a switch, would mask parts of numbers."""
OPAQUE_VALUE = re.compile(r"(?!/)(?=.*[a-z]).{16,}", re.IGNORECASE | re.DOTALL)
"""A long value that is not a path may be a credential, whatever its variable's name."""
URL_PARTS = re.compile(r"://(?:([^/\s:]*)(?::([^/\s]*))?@)?([\w.-]*)")
"""The user, the password and the host."""
LABELED_SECRET = re.compile(
    r"""((?:(?:secret|passw|credential|cookie|authorization)[\w-]{0,40} | token | key | auth | pwd) ["']? [ ]*[:=][ ]*
          (?:Bearer[ ] | Basic[ ])?
        | --[\w-]{0,40}(?:token|key|secret|password)[ ] | Bearer[ ])
    (?:"[^"\n]*" | '[^'\n]*' | \S+)""",
    re.IGNORECASE | re.VERBOSE,
)
PRIVATE_KEY = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY.*?(?:END [A-Z ]*PRIVATE KEY-----|\Z)", re.DOTALL)
URL_TARGET = re.compile(r"(?<=://)[^\s'\"`)]+")
EMAIL = re.compile(r"(?<![\w.+-])[\w.+-]+@[\w-]+(?:\.[\w-]+)+")
PATH = re.compile(r"(?:(?<![A-Za-z0-9_/*~])/|/home/)[\w.+@-]+(?:/[\w.+@-]+)*")
SYSTEM_PATH = re.compile(r"/(?:usr|dev|proc|sys|etc|lib|lib64|bin|sbin)(?:/|$)")
PUBLIC_TAILS = (
    r"(/site-packages/.*)",
    r".*(/(?:api|service|workers)/.*\.py)$",
    r"(/[^/]+\.(?:py|cc|cpp|h|json|log|so[.\d]*))$",
)
"""A package's file, Muster's own, or a file's name alone."""
IPV4 = re.compile(r"(?<![\d.])(?!127\.|0\.0\.0\.0)(?:\d{1,3}\.){3}\d{1,3}(?!\.?\d)")
HEX_GROUPS = re.compile(r"(?<![0-9a-z])[0-9a-f]{1,4}(?::[0-9a-f]{0,4}){2,7}(?![0-9a-z])", re.IGNORECASE)
"""IPv6 and MAC addresses, but also times and PCI addresses."""
GENERIC_NAMES = frozenset({"", "root", "localhost", "127.0.0.1", "user", "node", "npu", "ascend", "muster"})
"""They identify nobody, and are words of the report."""


def list_secrets(environ: Mapping[str, str]) -> list[str]:
    """Return the values of an environment that may be credentials, and the passwords of its URLs."""
    secrets = []
    for name, value in environ.items():
        is_folder = name in ("PWD", "OLDPWD")
        has_secret_name = not is_folder and (SECRET_NAME.search(name) or SHORT_SECRET_NAME.search(name))
        if has_secret_name or OPAQUE_VALUE.match(value):
            secrets.append(value)
        secrets += [password for _, password, _ in URL_PARTS.findall(value)]
    return [secret for secret in secrets if len(secret) >= MIN_SECRET_CHARACTERS]


def list_names(environ: Mapping[str, str]) -> list[str]:
    """Return the names of this machine and its user, and the users and hosts of the environment's URLs."""
    host = socket.gethostname()
    names = [host, host.partition(".")[0], *(environ.get(name, "") for name in ("USER", "LOGNAME", "SUDO_USER"))]
    with suppress(KeyError):  # a container's uid may have no entry
        names.append(pwd.getpwuid(os.getuid()).pw_name)
    for value in environ.values():
        names += [name for user, _, server in URL_PARTS.findall(value) for name in (user, server)]
    return names


def mask_credentials(text: str, secrets: Collection[str]) -> str:
    """Mask these values, and whatever has the form or the label of a credential."""
    for secret in sorted(filter(None, secrets), key=len, reverse=True):  # one may contain another
        text = text.replace(secret, MASK)
    text = HUB_TOKEN.sub(MASK, PRIVATE_KEY.sub(MASK, redact_urls(text)))
    return LABELED_SECRET.sub(rf"\1{MASK}", text)


def mask_names(text: str, names: Collection[str]) -> str:
    """Mask URLs, email addresses, the folders of paths, and these names with any domain that follows them."""
    text = PATH.sub(_mask_folders, EMAIL.sub(MASK, URL_TARGET.sub(MASK, text)))
    words = {name.lower() for name in names if not name.isdecimal()}  # such as the first part of an address
    for name in sorted(words - GENERIC_NAMES, key=len, reverse=True):
        text = re.sub(rf"(?<![a-z0-9]){re.escape(name)}(?![a-z0-9])(?:\.[a-z0-9-]+)*", MASK, text, flags=re.IGNORECASE)
    return text


def mask_addresses(text: str) -> str:
    """Mask IP and MAC addresses other than the loopback's. A version with four numbers is masked too."""

    def mask_groups(match: re.Match[str]) -> str:
        is_address = "::" in match[0] or match[0].count(":") >= 5
        return MASK if is_address else match[0]

    return HEX_GROUPS.sub(mask_groups, IPV4.sub(MASK, text))


def _mask_folders(path: re.Match[str]) -> str:
    """Keep a system path, and of another only the part that a traceback needs."""
    if SYSTEM_PATH.match(path[0]):
        return path[0]
    tails = (re.search(pattern, path[0]) for pattern in PUBLIC_TAILS)
    return MASK + next((tail[1] for tail in tails if tail), "")
