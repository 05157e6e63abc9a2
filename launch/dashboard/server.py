"""The dashboard's server. It is read-only, and serves only what the runs' own pages show.

    /                          a study's queue, and all runs: sort, filter, tick some to compare
    /runs/NAME/                the report of a run, whose sections change as its files do
    /runs/NAME/w0/stats.jsonl  one of the files that the report names
    /runs/NAME/samples.png     its newest samples, for the list
    /changes?since=VERSION     the parts of the list that have changed, as JSON; /runs/NAME/changes those of a run
    /compare?run=A&run=B       the page of `degan compare`

A name is looked up among the known runs, and a file among those that the report links, which rules out path traversal.
Every visitor needs a token, which the browser keeps as a cookie after its first visit.
"""

import errno
import hmac
import ipaddress
import json
import os
import secrets
import socket
import tempfile
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from pathlib import Path

import uvicorn
from markupsafe import Markup
from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.middleware.trustedhost import TrustedHostMiddleware
from starlette.requests import Request
from starlette.responses import FileResponse, HTMLResponse, RedirectResponse, Response
from starlette.routing import Route
from starlette.types import ASGIApp, Receive, Scope, Send

from degan.errors import UsageError
from degan.reports.page import render, render_page
from degan.reports.pages.compare_data import groups, read
from degan.reports.pages.compare_page import compare_page
from degan.storage.runs import images
from degan.storage.runs.folder import read_run
from degan.utils.logs import Log
from launch.dashboard.follower import Follower
from launch.dashboard.run_cache import Part, RunCache

COMMAND = "degan dashboard"
CONTENT_SECURITY_POLICY = (
    "default-src 'none'; img-src 'self' data:; style-src 'unsafe-inline'; script-src 'self'; connect-src 'self'"
)
HEADERS = {"Referrer-Policy": "no-referrer", "X-Content-Type-Options": "nosniff", "Cache-Control": "no-store"}
MAX_PORT = 65535
NOT_FOUND_ERRORS = (KeyError, UsageError, OSError)


def build(cache: RunCache, token: str | None = None, hosts: list[str] | None = None) -> Starlette:
    """Build the Starlette application.

    Args:
        token: the access token that every visitor needs; None disables the check.
        hosts: the allowed values of the Host header; None for any.
    """

    # Starlette calls a plain function in a thread, so that reading a run does not block other visitors.
    def overview(request: Request) -> Response:
        return _live_page("overview.html", "Runs", "", cache.overview())

    def run(request: Request) -> Response:
        name = request.path_params["name"]
        page = cache.page(name)
        parts = page.parts()
        return _live_page("live.html", cache.label(name), page.subtitle, parts, page.start)

    def changes(request: Request) -> Response:
        seen = request.query_params.get("since", "")
        since = int(seen) if seen.isdecimal() and len(seen) < 20 else 0
        if (name := request.path_params.get("name")) is None:
            parts = cache.overview()
            start = ""
        else:
            page = cache.page(name)
            parts = page.parts()
            start = page.start
        changed = {name: part.html for name, part in parts.items() if part.version > since}
        # The name of a folder need not be UTF-8, which the ASCII escapes of `json` allow.
        content = json.dumps({"start": start, "version": _newest_version(parts), "parts": changed})
        return Response(content, media_type="application/json", headers=HEADERS)

    def samples(request: Request) -> Response:
        folder = cache.folder(request.path_params["name"])
        path = images.newest_samples(folder)
        if path is None or not _is_inside(folder, path):
            return _not_found()
        # The URL contains the step, so a browser may cache the image.
        headers = HEADERS | {"Cache-Control": "private, max-age=600"}
        return Response(images.read_png(path), media_type="image/png", headers=headers)

    def file(request: Request) -> Response:
        folder = cache.folder(request.path_params["name"])
        wanted = request.path_params["file"]
        if wanted not in read_run(folder, with_images=False).files or not _is_inside(folder, folder / wanted):
            return _not_found()
        return FileResponse(folder / wanted, media_type="text/plain", headers=HEADERS)

    def compare(request: Request) -> Response:
        names = request.query_params.getlist("run")
        if len(set(names)) < 2:
            return _error(400, "Choose at least two runs", "Go back, and tick the runs to compare.")
        entries = read([cache.folder(name) for name in names])
        return _page(compare_page(entries, groups(entries), list_url="./"))

    def script(request: Request) -> Response:
        return Response(render("live.js"), media_type="text/javascript", headers=HEADERS)

    routes = [
        Route("/", overview),
        Route("/changes", changes),
        Route("/live.js", script),
        Route("/favicon.ico", lambda request: Response(status_code=204)),
        Route("/compare", compare),
        Route("/runs/{name}/", run),
        Route("/runs/{name}/changes", changes),
        Route("/runs/{name}/samples.png", samples),
        Route("/runs/{name}/{file:path}", file),
    ]
    middleware = [Middleware(TrustedHostMiddleware, allowed_hosts=hosts, www_redirect=False)] if hosts else []
    if token is not None:
        middleware.append(Middleware(TokenMiddleware, token=token))
    handlers = dict.fromkeys(NOT_FOUND_ERRORS, lambda request, error: _not_found())
    return Starlette(routes=routes, middleware=middleware, exception_handlers=handlers)


def _newest_version(parts: Mapping[str, Part]) -> int:
    return max(part.version for part in parts.values())


def _is_inside(folder: Path, path: Path) -> bool:
    """Whether a file is inside a folder after resolving symbolic links."""
    return path.resolve().is_relative_to(folder.resolve())


def _live_page(template: str, title: str, subtitle: str, parts: Mapping[str, Part], start: str = "") -> Response:
    html = render(
        template,
        title=title,
        subtitle=subtitle,
        command=COMMAND,
        policy=CONTENT_SECURITY_POLICY,
        parts={name: part.html for name, part in parts.items()},
        version=_newest_version(parts),
        start=start,
    )
    return _page(html)


def _page(html: str, status: int = 200) -> Response:
    # The name of a folder need not be UTF-8.
    return HTMLResponse(html.encode(errors="backslashreplace"), status, headers=HEADERS)


def _not_found() -> Response:
    return _error(404, "Not found", "There is no such run or file; it may have been deleted.")


def _error(status: int, title: str, text: str) -> Response:
    return _page(render_page(title, text, COMMAND), status)


class TokenMiddleware:
    """ASGI middleware that requires the token. A visitor who passes it in the URL receives it as a cookie."""

    def __init__(self, app: ASGIApp, token: str) -> None:
        self._app = app
        self._token = token

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        request = Request(scope)
        # Cookies are shared between a host's ports, so each dashboard, also through SSH, needs its own cookie name.
        cookie = f"degan-token-{request.url.port or 80}"
        handler: ASGIApp = self._app
        if not self._is_valid(request.cookies.get(cookie, "")):
            handler = _error(403, "Token required", "Open the address that the dashboard has printed.")
            if self._is_valid(request.query_params.get("token", "")):
                handler = RedirectResponse(request.url.remove_query_params("token"), 303, headers=HEADERS)
                # With "strict", a link from an email would not send the cookie.
                handler.set_cookie(cookie, self._token, httponly=True, samesite="lax")
        await handler(scope, receive, send)

    def _is_valid(self, token: str) -> bool:
        return hmac.compare_digest(token.encode(), self._token.encode())


def serve(
    roots: list[str],
    bind: str,
    port: int,
    log: Log,
    nodes: Sequence[str] = (),
    follow: Callable[[str, Path], Follower] = Follower,
) -> int:
    """Serve until Ctrl-C.

    Args:
        roots: run folders, or folders with run folders; defaults to `runs` if `nodes` is empty too. A file
            counts as one of `nodes`.
        nodes: experiment files whose runs are followed through their Redis nodes.
        follow: creates the follower of such a file, with the arguments of `Follower`.

    Raises:
        UsageError: a file names no nodes, or the port is invalid or taken.
    """
    if not 0 <= port <= MAX_PORT:
        raise UsageError(f"--port {port}: expected a number from 1 to {MAX_PORT}, or 0 for any free port")
    if not roots and not nodes:
        roots = ["runs"]
    nodes = [*nodes, *filter(os.path.isfile, roots)]
    roots = [root for root in roots if not os.path.isfile(root)]
    for root in roots:
        if not os.path.exists(root):
            log.warn(f"there is no {root} yet; its runs will appear when they start")
    with tempfile.TemporaryDirectory(prefix="degan-") as home, ExitStack() as stack:
        followers = [stack.enter_context(closing(follow(file, Path(home)))) for file in nodes]
        folders = [*map(Path, roots), *([Path(home)] if nodes else [])]
        return _serve(RunCache(folders, lambda: Markup().join(one.queue for one in followers)), bind, port, log)


def _serve(cache: RunCache, bind: str, port: int, log: Log) -> int:
    is_local = bind == "localhost" or _is_loopback(bind)
    # Other users of this machine can connect too, and the pages show real images.
    token = secrets.token_urlsafe(16)
    try:
        family = socket.AF_INET6 if ":" in bind else socket.AF_INET
        listener = socket.create_server((bind, port), family=family, reuse_port=False)
    except OSError as error:
        is_address = not error.errno or error.errno < 0 or error.errno == errno.EADDRNOTAVAIL
        if is_address:
            raise UsageError(f"--bind {bind}: not an address of this machine; use 127.0.0.1 or 0.0.0.0") from None
        why = os.strerror(error.errno or 0)
        raise UsageError(f"cannot listen on {bind}, port {port}: {why}; choose another --port") from None
    host = f"[{bind}]" if ":" in bind else bind
    # Other machines cannot connect to a wildcard address.
    url_host = socket.gethostname() if bind in ("0.0.0.0", "::") else host
    log.show(f"http://{url_host}:{listener.getsockname()[1]}/?token={token}")
    # Checking the Host header prevents DNS rebinding.
    app = build(cache, token, ["localhost", "127.0.0.1", "[::1]", host] if is_local else None)
    # Reading many runs takes a while, so start before the user opens the page.
    threading.Thread(target=cache.read_rows, daemon=True).start()
    settings = uvicorn.Config(app, log_level="warning", timeout_graceful_shutdown=1, server_header=False)
    uvicorn.Server(settings).run(sockets=[listener])
    return 0


def _is_loopback(bind: str) -> bool:
    try:
        return ipaddress.ip_address(bind).is_loopback
    except ValueError:
        return False
