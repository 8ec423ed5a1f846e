"""Web UI routes: HTML pages and static files. Pages contain no job data; their scripts call the public REST API."""

import hashlib
import json
import mimetypes
from functools import cache
from pathlib import Path
from typing import Annotated, Any

from fastapi import APIRouter, Query, Request, Response
from fastapi.responses import HTMLResponse
from fastapi.templating import Jinja2Templates

from api import finetune_options
from api.rest.problems import Problem, handle_error
from api.rest.public_url import get_root
from workers.common.messages.reason import Reason

WEB = Path(__file__).parents[2] / "web"
PLAIN_PAGES = {
    "/": "jobs",
    "/cluster": "cluster",
    "/queue": "queue",
    "/usage": "usage",
    "/compare": "compare",
    "/account": "account",
    "/teams": "teams",
    "/users": "users",
    "/secrets": "secrets",
    "/audit": "audit",
    "/sweeps": "sweeps",
}
"""The template of each page that has no path parameters."""
LANGUAGES = ("en", "zh")
POLICY = (
    "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data: blob:; frame-ancestors 'none'; "
    "base-uri 'none'; form-action 'self'"
)
# Not "no-referrer": forms would send `Origin: null`, which is indistinguishable from a cross-site request.
HEADERS = {"Content-Security-Policy": POLICY, "Referrer-Policy": "same-origin", "X-Content-Type-Options": "nosniff"}

templates = Jinja2Templates(WEB / "templates")
files = APIRouter(include_in_schema=False)
"""Browser-only routes, excluded from OpenAPI."""


@cache
def _load_translations(pattern: str = "*.json") -> dict[str, list[str]]:
    """Merge the UI string catalogs in `words/`."""
    translations: dict[str, list[str]] = {}
    for path in sorted((WEB / "words").glob(pattern)):
        texts = json.loads(path.read_text(encoding="utf-8"))
        if duplicates := translations.keys() & texts.keys():
            raise ValueError(f"{path.name} redefines the keys {sorted(duplicates)}")
        translations |= texts
    return translations


def render_page(request: Request, name: str, status: int = 200, **values: Any) -> HTMLResponse:
    """Render a template in the browser's language. Templates get the `caller`, or None before sign-in."""
    language = request.cookies.get("lang") or request.headers.get("accept-language", "")[:2]
    language_index = LANGUAGES.index(language) if language in LANGUAGES else 0
    strings = {key: texts[language_index] for key, texts in _load_translations().items()}
    caller = getattr(request.state, "caller", None)
    role = None
    if caller is not None:
        role = "operator" if caller.is_operator else "user"
    context = {"t": strings, "lang": LANGUAGES[language_index], "role": role, "caller": caller, "page": name, **values}
    context["root"] = get_root(request)
    # Anyone can request the sign-in page, and its script needs only the common strings.
    script_keys = _load_translations("common.json") if name == "login" else strings
    context["script_strings"] = {key: strings[key] for key in script_keys}
    return templates.TemplateResponse(request, f"{name}.html", context, status, HEADERS)


def _add_page(path: str, name: str) -> None:
    @files.get(path, name=name)
    def render(request: Request) -> HTMLResponse:
        return render_page(request, name)


for path, name in PLAIN_PAGES.items():
    _add_page(path, name)


@files.get("/sweeps/{sweep}")
def sweep_page(request: Request, sweep: str) -> HTMLResponse:
    """Render a sweep's page."""
    return render_page(request, "sweep", sweep=sweep)


@files.get("/jobs/{job}")
def job_page(request: Request, job: str) -> HTMLResponse:
    """Render a job's detail page."""
    return render_page(request, "job", job=job)


@files.get("/submit")
def submit_page(
    request: Request, origin: Annotated[str, Query(alias="from", description="job to clone")] = ""
) -> HTMLResponse:
    """Render the submission form. Its script reads the source job from the URL."""
    return render_page(request, "submit", origin=origin)


@files.get("/finetune")
def finetune_page(request: Request) -> HTMLResponse:
    """Render the fine-tuning form."""
    return render_page(request, "finetune", recipe=finetune_options)


@files.get("/pretrain")
def pretrain_page(request: Request) -> HTMLResponse:
    """Render the pretraining form."""
    return render_page(request, "pretrain", recipe=finetune_options)


@cache
def _list_static_files() -> dict[str, Path]:
    return {path.name: path for path in (WEB / "static").iterdir()}


@cache
def _read_static_file(path: Path, _modified_ns: int) -> tuple[bytes, str]:
    """Return a file's content and ETag. An edited file is read again."""
    content = path.read_bytes()
    return content, f'"{hashlib.sha256(content).hexdigest()[:32]}"'


@files.get("/static/{name}")
async def static(request: Request, name: str) -> Response:
    """Serve a static file. Browsers keep Plotly for a day, because it is large, and revalidate the others."""
    paths = _list_static_files()
    if name not in paths:
        raise Problem(404, Reason.of("file_not_found", file=name[:80]))
    content, etag = _read_static_file(paths[name], paths[name].stat().st_mtime_ns)
    headers = {"Cache-Control": "max-age=86400" if name == "plotly.min.js" else "no-cache", "ETag": etag}
    if etag in request.headers.get("if-none-match", ""):
        return Response(status_code=304, headers=headers)
    return Response(content, headers=headers, media_type=mimetypes.guess_type(name)[0] or "text/plain")


async def handle_not_found(request: Request, error: Exception) -> Response:
    """Respond to an unknown path with an HTML page for browsers, or problem details otherwise."""
    if "text/html" in request.headers.get("accept", "") and not request.url.path.startswith("/v1/"):
        return render_page(request, "nowhere", 404)
    return await handle_error(request, error)
