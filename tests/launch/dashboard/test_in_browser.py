"""The dashboard as a user meets it: a real server with its token, Chromium, and runs on this and other hosts."""

import contextlib
import shutil
import signal
import subprocess
import sys

import numpy as np
import pytest

import degan.settings
from degan.storage.artifacts.image_grids import save_png
from degan.utils.pid_files import hold
from tests.launch.status.test_remote import Present
from tests.support.browser import CHROMIUM, drag, open_browser
from tests.support.run_folders import make_run, stats_line, write_lines
from tests.support.servers import redis_server
from tests.support.wheels import ROOT
from tests.support.workers import DEADLINE_S

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium")]


@contextlib.contextmanager
def dashboard(*words):
    """Yields the address that it prints."""
    command = [sys.executable, "-m", "launch", "dashboard", *map(str, words), "--port", "0"]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.stdout.readline().strip()
        finally:
            process.send_signal(signal.SIGINT)


@pytest.fixture(scope="module")
def browser():
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright, open_browser(playwright) as browser:
        yield browser


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    runs = tmp_path_factory.mktemp("runs")
    for name in ("one", "two", "film", "again", "dying"):
        make_run(runs / name, steps=250)
    with dashboard(runs) as address:
        yield runs, address


@pytest.fixture
def page(browser, served):
    """The list of runs, in a browser that has the token."""
    with browser.new_context() as context:
        errors = []
        context.set_default_timeout(1000 * DEADLINE_S)
        context.on("weberror", lambda error: errors.append(error.error))
        page = context.new_page()
        page.goto(served[1])
        yield page
        assert errors == []


def test_only_the_browser_with_the_token_is_admitted(browser, page):
    assert "token" not in page.url
    page.wait_for_selector("#pulse:text-is('live')")
    with browser.new_context() as stranger:
        for path in ("", "?token=wrong", "changes", "runs/one/", "runs/one/changes", "runs/one/samples.png"):
            assert stranger.request.get(page.url + path).status == 403, path
    page.context.clear_cookies()
    page.wait_for_selector("#pulse:has-text('not admitted')")


@pytest.mark.release
def test_seven_tabs_load_and_have_the_names_of_their_runs(page):
    tabs = [page.context.new_page() for _ in range(7)]
    names = ["one", "two"] * 3 + ["one"]
    for tab, name in zip(tabs, names, strict=True):
        tab.goto(f"{page.url}runs/{name}/")
        tab.wait_for_selector("#pulse:text-is('live')")
    assert [(tab.inner_text("h1"), tab.title().split()[0]) for tab in tabs] == [(name, name) for name in names]


@pytest.mark.release
def test_enter_filters_and_a_comparison_fits_a_phone(page):
    page.set_viewport_size({"width": 390, "height": 844})
    page.check("#tick-one")
    assert page.is_disabled("#compare")
    page.check("#tick-two")
    address = page.url
    page.fill("#filter", "film")
    page.press("#filter", "Enter")
    assert page.locator("tbody tr:visible").count() == 1 and page.url == address

    page.click("#compare")
    assert "classifier distance" in page.inner_text(".lead")
    for part in (".lead", "td[data-column='classifier distance last']"):
        box = page.locator(part).first.bounding_box()
        assert box["x"] >= 0 and box["x"] + box["width"] <= 390, part


@pytest.mark.costly
def test_an_earlier_frame_stays_and_escape_closes_it(page, served):
    folder = served[0] / "film"

    def draw(steps):
        for step in steps:
            save_png(folder / f"fakes-{step:06d}.png", np.zeros((8, 8, 3), np.uint8))
        write_lines(folder / "w0/stats.jsonl", [stats_line(0, step) for step in range(10, steps[-1] + 1, 10)])

    draw(range(0, 301, 10))
    page.goto(f"{page.url}runs/film/")
    drag(page, 0.3)
    page.wait_for_selector(".frames figure:visible:not(:last-child)")
    chosen = page.inner_text(".frames figure:visible b")
    draw(range(310, 501, 10))
    page.wait_for_selector(".status :text('500 steps')")
    assert page.inner_text(".frames figure:visible b") == chosen

    page.click(".frames figure:visible button")
    assert page.locator(":popover-open img").bounding_box()["width"] > 1000
    page.keyboard.press("Escape")
    assert page.locator(":popover-open").count() == 0
    drag(page, 1.0)
    page.wait_for_selector(".frames figure:visible :text-is('Step 500')")


@pytest.mark.release
def test_a_run_that_is_started_again_replaces_the_old_one(page, served):
    page.goto(f"{page.url}runs/again/")
    shutil.rmtree(served[0] / "again")
    page.wait_for_selector("#pulse:has-text('gone')")
    make_run(served[0] / "again", "seed=7", steps=500)
    page.wait_for_selector("header :text('seed 7')")
    page.wait_for_selector(".status :text('500 steps')")


@pytest.mark.release
def test_a_death_reaches_every_section_although_no_file_changes(page, served):
    folder = served[0] / "dying"
    for worker in (0, 1):
        write_lines(folder / f"w{worker}/stats.jsonl", [stats_line(worker, 10)])
    with hold(folder / "w0/pid"):
        with hold(folder / "w1/pid"):
            page.goto(f"{page.url}runs/dying/")
            assert "no worker lost" in page.inner_text("#faults")
        page.wait_for_selector(".status :text('Running without worker 1')")
        assert "worker 1 has ended" in page.inner_text("#faults") and "died" in page.inner_text("#workers")


@pytest.mark.costly
def test_a_run_on_three_hosts_is_followed_until_they_are_lost(page, tmp_path):
    with redis_server() as first, redis_server() as second, contextlib.ExitStack() as last_host:
        urls = [first, second, last_host.enter_context(redis_server())]
        settings = degan.settings.load("smoke", ["name=seen", f"peers=[{', '.join(urls)}]"])
        (tmp_path / "seen.yaml").write_text(degan.settings.dump(settings))
        workers = [Present(urls, number, lease_s=DEADLINE_S) for number in range(3)]
        for worker in workers:
            worker.tell(10)

        with dashboard("--nodes", tmp_path / "seen.yaml") as address:
            page.goto(address)
            page.click("table.runs a")
            assert page.inner_text(".state") == "Running"

            workers[1].bus.release_lease()
            page.wait_for_selector(".status :text('worker 1 is gone')")
            workers[2].bus.close()
            last_host.close()
            page.wait_for_selector(".status :text('worker 2 does not answer')")
            assert page.inner_text(".state") == "Running without 2 workers"
        for worker in workers[:2]:
            worker.bus.close()


def test_the_list_works_after_a_comparison_and_counts_the_matches(page):
    for name in ("one", "two"):
        page.check(f"#tick-{name}")
    page.click("#compare")
    page.wait_for_selector(".lead")
    page.go_back()
    page.click("#compare")
    page.click("text=All runs")
    page.fill("#filter", "nothing like this")
    assert page.inner_text(".bar .soft").startswith("0 of ")
