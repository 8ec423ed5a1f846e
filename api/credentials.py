"""Lookup of the service URL and token that the CLI and SDK use, and the login that `muster login` stores."""

import json
import ssl
from collections.abc import Mapping
from pathlib import Path

from service.settings import write_private
from service.trust import CA_VARIABLE, trust_ca

# The environment variables that select a service.
URL = "MUSTER_URL"
TOKEN = "MUSTER_TOKEN"
HOME = "MUSTER_HOME"
Credentials = tuple[str, str] | tuple[str, str, ssl.SSLContext]
"""The arguments of `Client`: the URL, the token, and a context that trusts the private CA if one is stored."""


def find_credentials(environment: Mapping[str, str]) -> Credentials | None:
    """Return the credentials, or None to use the service of the home directory.

    The environment takes precedence over the stored login, and that includes an explicit home directory.
    """
    url = environment.get(URL)
    if not url:
        return None if environment.get(HOME) else load_login(environment)
    if TOKEN in environment:
        return url, environment[TOKEN]
    login = load_login(environment)
    if login is None or login[0] != url.rstrip("/"):  # a token is never sent to another service
        raise ValueError(f"{URL} is set but {TOKEN} is not; set it to a token, or run `muster login {url}`")
    return login


def locate_login(environment: Mapping[str, str]) -> Path:
    """Return the path of the stored login. It is outside the home directory, which a cluster's machines share."""
    folder = environment.get("XDG_CONFIG_HOME") or Path(environment.get("HOME") or Path.home(), ".config")
    return Path(folder, "muster", "login.json")


def load_login(environment: Mapping[str, str]) -> Credentials | None:
    """Return the stored credentials, or None. Raises ValueError if the file is damaged."""
    path = locate_login(environment)
    try:
        stored = json.loads(path.read_text(encoding="utf-8"))
        url = str(stored["url"])
        token = str(stored["token"])
        ca = stored.get("ca")
        if ca and not environment.get(CA_VARIABLE):
            return url, token, trust_ca(ca)
        return url, token
    except (FileNotFoundError, NotADirectoryError):
        return None
    except (ValueError, KeyError, TypeError, ssl.SSLError) as error:
        raise ValueError(f"{path} is damaged; run `muster login URL` or `muster logout`") from error


def save_login(environment: Mapping[str, str], url: str, token: str, ca: str = "") -> Path:
    """Store a login with mode 0600, and return its path. `ca` holds the PEM certificates of a private CA."""
    path = locate_login(environment)
    path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
    write_private(path, json.dumps({"url": url.rstrip("/"), "token": token, "ca": ca}))
    return path
