"""An OIDC provider on loopback: oidc-provider-mock in a thread."""

from contextlib import contextmanager
from operator import attrgetter

import pytest

FORM = b'<form method="post"><button name="sub" value="alice">Authorize</button></form>'


@contextmanager
def run_provider():
    """Yield the provider's issuer URL."""
    from oidc_provider_mock import run_server_in_thread  # too slow to import when `make check` collects the tests

    with pytest.MonkeyPatch.context() as patch, run_server_in_thread(require_nonce=True) as server:
        adapt_to_authlib(patch)
        server.app = replace_login_page(server.app)
        yield f"http://localhost:{server.server_port}"


def adapt_to_authlib(patch):
    """Port mock 0.3.4, the last for Python 3.11, to Authlib 1.10. Muster uses none of these server-side classes."""
    from authlib.integrations.flask_oauth2.requests import FlaskOAuth2Request
    from oidc_provider_mock._app import OpenIDCode

    for name in ("redirect_uri", "data"):
        patch.setattr(FlaskOAuth2Request, name, property(attrgetter(f"payload.{name}")), raising=False)
    patch.setattr(OpenIDCode, "get_client_claims", lambda self, _: {"iss": self.get_jwt_config(None)["iss"]})
    patch.setattr(OpenIDCode, "resolve_client_private_key", lambda self, _: self.get_jwt_config(None)["key"])


def replace_login_page(app):
    """Serve a plain form, because the mock's own page loads a style sheet from a CDN."""

    def respond(environ, start_response):
        if (environ["REQUEST_METHOD"], environ["PATH_INFO"]) != ("GET", "/oauth2/authorize"):
            return app(environ, start_response)
        start_response("200 OK", [("Content-Type", "text/html")])
        return [FORM]

    return respond
