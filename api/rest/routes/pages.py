"""Web UI routes: HTML pages, static files and login.

Pages contain no job data; their scripts call the public REST API. The store is used only to record redeemed login
links.
"""

import importlib.resources
import json
import re
import secrets
from functools import cache
from pathlib import Path
from typing import Annotated, Any
from urllib.parse import parse_qs

from fastapi import APIRouter, Depends, Query, Request, Response
from fastapi.responses import FileResponse, HTMLResponse, RedirectResponse
from fastapi.templating import Jinja2Templates
from starlette.exceptions import HTTPException

from api.finetune.request import read_defaults
from api.rest.auth import LINK_LIFETIME, SESSION_LIFETIME, AuthConfig, Role, session_cookie_name
from api.rest.backend import Back
from api.rest.problems import Problem, problem_response
from api.rest.schemas import Link

WEB = Path(__file__).parents[2] / "web"
LANGUAGES = ("en", "zh")
MAX_FORM_BYTES = 10_000
LOCAL_PATH = re.compile(r"/(\w[^\\\s]*)?")
"""A safe redirect target. Browsers treat `//name` and `/\\name` as other sites."""
POLICY = ("default-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data: blob:; frame-ancestors 'none'; "
          "base-uri 'none'; form-action 'self'")  # fmt: skip
# Not "no-referrer": forms would send `Origin: null`, which is indistinguishable from a cross-site request.
HEADERS = {"Content-Security-Policy": POLICY, "Referrer-Policy": "same-origin", "X-Content-Type-Options": "nosniff"}

templates = Jinja2Templates(WEB / "templates")
router = APIRouter()
files = APIRouter(include_in_schema=False)
"""Browser-only routes, excluded from OpenAPI."""


async def _auth(request: Request) -> AuthConfig:
    config: AuthConfig = request.app.state.auth
    return config


Auth = Annotated[AuthConfig, Depends(_auth)]


@cache
def _load_translations() -> dict[str, list[str]]:
    """Merge the UI string catalogs in `words/`."""
    translations: dict[str, list[str]] = {}
    for path in sorted((WEB / "words").glob("*.json")):
        texts = json.loads(path.read_text(encoding="utf-8"))
        if twice := translations.keys() & texts.keys():
            raise ValueError(f"{path.name} redefines the keys {sorted(twice)}")
        translations |= texts
    return translations


def _render_page(request: Request, name: str, status: int = 200, **values: Any) -> HTMLResponse:
    asked = request.cookies.get("lang") or request.headers.get("accept-language", "")[:2]
    language_index = LANGUAGES.index(asked) if asked in LANGUAGES else 0
    strings = {key: texts[language_index] for key, texts in _load_translations().items()}
    role = getattr(request.state, "role", None)
    context = {"t": strings, "lang": LANGUAGES[language_index], "role": role, "page": name, **values}
    return templates.TemplateResponse(request, f"{name}.html", context, status, HEADERS)


@files.get("/")
def jobs_page(request: Request) -> HTMLResponse:
    """Render the job list."""
    return _render_page(request, "jobs")


@files.get("/jobs/{job}")
def job_page(request: Request, job: str) -> HTMLResponse:
    """Render a job's detail page."""
    return _render_page(request, "job", job=job)


@files.get("/cluster")
def cluster_page(request: Request) -> HTMLResponse:
    """Render the nodes and the job queue."""
    return _render_page(request, "cluster")


@files.get("/compare")
def compare_page(request: Request, job: Annotated[list[str] | None, Query(description="ids")] = None) -> HTMLResponse:
    """Render the job comparison. Its script reads the job ids from the URL."""
    return _render_page(request, "compare", jobs=job)


@files.get("/submit")
def submit_page(
    request: Request, origin: Annotated[str, Query(alias="from", description="job to clone")] = ""
) -> HTMLResponse:
    """Render the submission form. Its script reads the source job from the URL."""
    return _render_page(request, "submit", origin=origin)


@files.get("/finetune")
def finetune_page(request: Request) -> HTMLResponse:
    """Render the fine-tuning form."""
    return _render_page(request, "finetune", defaults=read_defaults())


@files.get("/static/{name}")
def static(name: str) -> FileResponse:
    """Serve a static file, or plotly.js from the plotly package."""
    if name == "plotly.min.js":
        path = Path(str(importlib.resources.files("plotly") / "package_data" / name))
        return FileResponse(path, headers={"Cache-Control": "max-age=86400"})
    there = {path.name: path for path in (WEB / "static").iterdir()}
    if name not in there:
        raise Problem(404, f"there is no file {name[:80]!r}")
    return FileResponse(there[name], headers={"Cache-Control": "no-cache"})


@router.post("/v1/links", status_code=201)
def link(request: Request, auth: Auth) -> Link:
    """Create a single-use login link for the web UI, with the caller's role."""
    code = auth.sign("link", request.state.role, LINK_LIFETIME, secrets.token_hex(8))
    return Link(path=f"/login?code={code}", seconds=int(LINK_LIFETIME.total_seconds()))


async def nowhere(request: Request, error: Exception) -> Response:
    """Respond to an unknown path with an HTML page for browsers, or problem details otherwise."""
    assert isinstance(error, HTTPException)
    if "text/html" in request.headers.get("accept", "") and not request.url.path.startswith("/v1/"):
        return _render_page(request, "nowhere", 404)
    return problem_response(404, str(error.detail))


@files.get("/login")
def login_page(
    request: Request,
    auth: Auth,
    back: Back,
    code: Annotated[str | None, Query(max_length=300)] = None,
    to: Annotated[str, Query(description="page to open after login")] = "/",
) -> Response:
    """Redeem a login link for a session cookie, or show the token form."""
    if code is None:
        return _render_page(request, "login", 200, is_refused=False, to=to)
    verified = auth.verify("link", code)
    if verified is None or not back.requests.use_link(verified[1], back.now()):
        return _render_page(request, "login", 403, is_refused=True, to="/")
    # Not a redirect: after cross-site navigation, the browser would withhold the SameSite=Strict cookie.
    return _start_session(request, auth, verified[0], _render_page(request, "entered"))


@files.post("/login")
async def login(request: Request, auth: Auth) -> Response:
    """Exchange a token for a session cookie."""
    size = request.headers.get("content-length", "")
    if not size.isdecimal() or int(size) > MAX_FORM_BYTES:
        raise Problem(413, f"the login form is limited to {MAX_FORM_BYTES} bytes")
    sent = parse_qs((await request.body()).decode("ascii", "replace"))
    to = sent.get("to", ["/"])[0]
    role = auth.role_of_token(sent.get("token", [""])[0].strip())
    if role is None or role is Role.READER:
        return _render_page(request, "login", 403, is_refused=True, to=to)
    return _start_session(request, auth, role, RedirectResponse(to if LOCAL_PATH.fullmatch(to) else "/", 303))


def _start_session(request: Request, auth: AuthConfig, role: Role, answer: Response) -> Response:
    """Set the session cookie on a response."""
    lasts, is_secure = int(SESSION_LIFETIME.total_seconds()), request.url.scheme == "https"
    answer.set_cookie(session_cookie_name(request), auth.sign("session", role, SESSION_LIFETIME), lasts, httponly=True,
                      samesite="strict", secure=is_secure)  # fmt: skip
    return answer


@files.post("/logout")
def logout(request: Request) -> Response:
    """Delete the session cookie."""
    answer = RedirectResponse("/login", 303)
    answer.delete_cookie(session_cookie_name(request))
    return answer
