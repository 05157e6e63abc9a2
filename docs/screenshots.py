"""Pictures of the pages: `python -m docs.screenshots RUNS NAME ... --out DIR`.

Of the list of runs, and of the live page and the report of each named run, it takes four: wide and narrow, light and
dark. Needs a Chromium and `pip install playwright`.
"""

import argparse
import itertools
import subprocess
import sys
from pathlib import Path

from playwright.sync_api import sync_playwright

from degan.cli.report import write_report
from tests.support.browser import open_browser

WIDTHS, HEIGHT = (1280, 400), 800
SCHEMES = ("light", "dark")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("runs", metavar="RUNS", type=Path, help="a folder with run folders")
    parser.add_argument("names", metavar="NAME", nargs="*", help="one of these; its report is written again")
    parser.add_argument("--out", metavar="DIR", type=Path, required=True)
    parser.add_argument("--whole", action="store_true", help="the whole page, not its first screen")
    words = parser.parse_args()
    words.out.mkdir(parents=True, exist_ok=True)

    command = [sys.executable, "-m", "launch", "dashboard", "--port", "0", str(words.runs)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout is not None
            address = server.stdout.readline().strip()
            pages = {f"live-{name}": address.replace("/?", f"/runs/{name}/?") for name in words.names}
            pages |= {f"report-{name}": write_report(words.runs / name).resolve().as_uri() for name in words.names}
            photograph(pages | {"runs": address}, words.out, words.whole)
        finally:
            server.terminate()
    return 0


def photograph(pages: dict[str, str], out: Path, is_whole: bool) -> None:
    """Write NAME-WIDTH-SCHEME.png for each name and address."""
    with sync_playwright() as playwright, open_browser(playwright) as browser:
        page = browser.new_page()
        for name, address in pages.items():
            page.goto(address)
            for width, scheme in itertools.product(WIDTHS, SCHEMES):
                page.set_viewport_size({"width": width, "height": HEIGHT})
                page.emulate_media(color_scheme=scheme)
                page.screenshot(path=out / f"{name}-{width}-{scheme}.png", full_page=is_whole)


if __name__ == "__main__":
    sys.exit(main())
