"""A node's model hub configuration, read from the standard Hugging Face, proxy and TLS variables.

A host sends it to its ranks in `Work`. It is not in their environment, which programs often log: it may hold a token.
A job's secret HF_TOKEN replaces the node's.

No other secret configures downloads. A job that chose the endpoint could have the node's token sent there.
"""

import re
import sys
from collections.abc import Mapping
from pathlib import Path

import msgspec

DEFAULT_ENDPOINT = "https://huggingface.co"
INHERITED = frozenset(
    {"HOME", "XDG_CACHE_HOME", "SSL_CERT_FILE", "SSL_CERT_DIR", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"}
)


class HubAccess(msgspec.Struct, frozen=True):
    """The environment and interpreter of the download process."""

    variables: dict[str, str] = {}
    python: str = ""
    """Muster's own interpreter. A job's Python environment may lack huggingface_hub."""

    @property
    def endpoint(self) -> str:
        """The URL of the hub or its mirror."""
        return (self.variables.get("HF_ENDPOINT") or DEFAULT_ENDPOINT).rstrip("/")

    @property
    def public_endpoint(self) -> str:
        """The endpoint without a user name and password."""
        return re.sub(r"//[^/]*@", "//", self.endpoint)

    @property
    def is_mirror(self) -> bool:
        """Whether the endpoint is not Hugging Face's own."""
        return self.public_endpoint.lower() != DEFAULT_ENDPOINT

    @property
    def mirror_variables(self) -> dict[str, str]:
        """The variables that make huggingface_hub download only from the mirror, if any. They hold no credentials."""
        if not self.is_mirror:
            return {}
        # A mirror relays the headers that send hf-xet to Hugging Face's own servers, and hf-xet has no fallback.
        disable_xet = self.variables.get("HF_HUB_DISABLE_XET") or "1"
        return {"HF_ENDPOINT": self.public_endpoint, "HF_HUB_DISABLE_XET": disable_xet}

    @property
    def is_offline(self) -> bool:
        """Whether downloads are disabled."""
        return self.variables.get("HF_HUB_OFFLINE", "").upper() in ("1", "ON", "YES", "TRUE")

    @property
    def cache(self) -> Path:
        """The Hugging Face cache folder, which other tools on the node share."""
        home = self.variables.get("HF_HOME") or Path(self.variables.get("XDG_CACHE_HOME", "~/.cache"), "huggingface")
        return Path(self.variables.get("HF_HUB_CACHE") or Path(home, "hub")).expanduser()


def read_hub_access(environ: Mapping[str, str]) -> HubAccess:
    """Select the variables that affect downloads."""
    names = (name for name in environ if name.startswith("HF_") or name.upper() in INHERITED)
    variables = {name: environ[name] for name in names if environ[name]}
    # Each rank has its own working directory, so a relative cache would not be shared.
    return HubAccess(variables | {"HF_HUB_CACHE": str(HubAccess(variables).cache.absolute())}, sys.executable)
