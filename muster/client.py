"""The Python SDK and its response types: `from muster.client import Client`."""

from api.client import *  # noqa: F403
