"""A headless Chromium for the tests of the pages and for the pictures of the documentation."""

import shutil

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
# The browser talks to the page's server alone.
FLAGS = ["--disable-gpu", "--disable-quic", "--disable-background-networking", "--disable-component-update"]


def open_browser(playwright):
    """The machine's Chromium; the caller closes it."""
    return playwright.chromium.launch(executable_path=CHROMIUM, args=[*FLAGS, "--disable-sync", "--no-first-run"])
