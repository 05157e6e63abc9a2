"""The built site: what a page includes is in it, and its search works."""

import functools
import html
import http.server
import inspect
import os
import pkgutil
import re
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from tests.docs.test_api import MODULES, public_names
from tests.support.browser import CHROMIUM, open_browser

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent.parent


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Path:
    site = tmp_path_factory.mktemp("site")
    command = [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", site]
    environment = os.environ | {"NO_MKDOCS_2_WARNING": "1"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return site


@pytest.fixture(scope="module")
def pages(site) -> dict[str, str]:
    """The text of each page, without its markup."""
    built = {path.stem: path.read_text(encoding="utf-8") for path in site.rglob("*.html")}
    return {name: html.unescape(re.sub(r"<[^>]*>", "", text)) for name, text in built.items()}


def test_no_include_is_left_in_a_page(pages):
    """Formatters of code change the marker, too."""
    assert {name: found for name, text in pages.items() if (found := re.findall(r".*-8 ?<.*", text))} == {}


def test_pages_include_the_examples(pages):
    for name, page in {"my_gan": "own-code", "own_gan": "own-code", "unet": "examples"}.items():
        assert (ROOT / "examples" / f"{name}.py").read_text(encoding="utf-8").strip() in pages[page], name


@pytest.mark.parametrize("module", MODULES)
def test_the_reference_shows_every_public_name_with_its_methods(module, site, pages):
    expected = public_names(module)
    for path in public_names(module):
        if isinstance(public := pkgutil.resolve_name(path), type):
            expected |= {
                f"{path}.{name}"
                for name, member in vars(public).items()
                if not name.startswith("_") and (inspect.isroutine(member) or isinstance(member, property))
            }

    shown = re.findall(r'<h\d id="([\w.]+)"', (site / "api.html").read_text(encoding="utf-8"))
    assert expected - set(shown) == set()
    assert not re.findall(r".*(?:Args:|`).*", pages["api"]), "a docstring's markup is shown as text"


def test_no_page_loads_a_script_from_elsewhere(site):
    assert [
        path.name for path in site.rglob("*.html") if re.search(r'<script src="http', path.read_text("utf-8"))
    ] == []


@pytest.fixture(params=["disk", "http"])
def address(request, site):
    if request.param == "disk":
        yield site.as_uri()
        return
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=site)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium")
def test_the_search_finds_a_page(address):
    from playwright.sync_api import sync_playwright

    with sync_playwright() as play, open_browser(play) as browser:
        page = browser.new_page()
        page.goto(f"{address}/modes/gossip.html")
        page.locator("input[name=query]").press_sequentially("invitation")
        page.wait_for_selector(".md-search-result__link[href*='study.html']", timeout=120_000)
