"""Renders blocks as HTML pages, and writes them atomically.

A page is one self-contained file: charts are inline SVG, and images are base64. It has no script and no external URL,
and its content security policy forbids both. The templates escape all arguments except charts, which are markup and
escape their own text.
"""

import base64
import functools
import re
from collections.abc import Sequence
from pathlib import Path

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup, escape

from degan.errors import UsageError, os_errors
from degan.reports import svg
from degan.reports.blocks import Block
from degan.utils.atomic import write_atomically

CONTENT_SECURITY_POLICY = "default-src 'none'; img-src data:; style-src 'unsafe-inline'"


def render(template: str, **content: object) -> str:
    return _environment().get_template(template).render(**content)


def render_blocks(blocks: Sequence[Block]) -> Markup:
    """Render blocks; "" if there are none."""
    return Markup(render("blocks.html", blocks=blocks).strip())


def render_page(title: str, subtitle: str, command: str, blocks: Sequence[Block] = (), list_url: str = "") -> str:
    """Render a complete page. `command` is named in its footer, and `list_url` is the dashboard's list of runs."""
    body = render_blocks(blocks)
    return render("page.html", title=title, subtitle=subtitle, command=command, body=body, list_url=list_url)


def write_page(path: Path, html: str, mode: int | None = None) -> None:
    """Write a page atomically. Raises UsageError if it cannot be written."""
    if path.is_dir():
        raise UsageError(f"cannot write {path}: it is a folder; name a file")
    with os_errors(f"cannot write {path}"):
        # The name of a folder need not be UTF-8.
        write_atomically(path, html.encode(errors="backslashreplace"), mode=mode)


@functools.cache
def _environment() -> Environment:
    environment = Environment(
        loader=PackageLoader("degan.reports"),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    environment.globals.update(policy=CONTENT_SECURITY_POLICY, style_of=svg.style_of)
    environment.filters["base64"] = lambda data: base64.b64encode(data).decode("ascii")
    environment.filters["kind"] = lambda block: type(block).__name__.lower()
    # On Markup, `re.sub` would escape the tags that it inserts.
    environment.filters["with_code"] = lambda text: Markup(re.sub("`([^`]+)`", _as_code, str(escape(text))))
    return environment


def _as_code(command: re.Match[str]) -> str:
    """A browser would break a line after the hyphens of an option."""
    words = re.sub(r"(?<!\S)-\S{1,24}(?!\S)", r"<span>\g<0></span>", command[1])
    return f"<code>{words}</code>"
