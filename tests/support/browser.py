"""A headless Chromium for the tests of the pages and for the pictures of the documentation."""

import shutil

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
# The browser talks to the page's server alone.
FLAGS = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update"]


def open_browser(playwright):
    """The machine's Chromium; the caller closes it."""
    return playwright.chromium.launch(executable_path=CHROMIUM, args=[*FLAGS, "--disable-sync", "--no-first-run"])


def drag(page, share: float) -> None:
    """Drag the slider of the samples from its right end to a share of its width, and move the mouse away."""
    box = page.locator(".film > input").bounding_box()
    middle = box["y"] + box["height"] / 2
    page.mouse.move(box["x"] + box["width"] - 5, middle)
    page.mouse.down()
    page.mouse.move(box["x"] + share * box["width"], middle, steps=3)
    page.mouse.up()
    page.mouse.move(0, 0)
