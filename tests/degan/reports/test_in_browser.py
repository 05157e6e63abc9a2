"""The pages in Chromium: the saved ones of a run, a comparison and a study, and the dashboard."""

import shutil
import signal
import subprocess
import sys

import msgspec
import pytest

from degan.features.verdict import records as verdict
from degan.utils.pid_files import hold
from launch.__main__ import main
from tests.degan.features.verdict.test_report_section import GAIN, LOSS, of
from tests.golden.__main__ import FOLDERS
from tests.support.browser import CHROMIUM, open_browser
from tests.support.run_folders import make_run, stats_line, write_lines
from tests.support.studies import Site, Study
from tests.support.wheels import ROOT
from tests.support.workers import DEADLINE_S

pytestmark = [pytest.mark.slow, pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium")]


def test_each_page_shows_its_results_without_errors_or_the_network(tmp_path):
    from playwright.sync_api import sync_playwright

    runs = [str(shutil.copytree(FOLDERS / name, tmp_path / name)) for name in ("gossip", "federated")]
    assert main(["report", runs[0]]) == 0
    assert main(["compare", *runs, "--out", str(tmp_path / "compare.html")]) == 0
    study = Study(tmp_path, ("berlin", "oslo"))
    for seat in study.seats:
        Site(study, seat).finish(1)
    assert study.report() == 0
    pages = {
        tmp_path / "gossip/report.html": ["Finished"],
        tmp_path / "compare.html": ["gossip", "federated"],
        study.out / "report.html": study.seats,
    }

    with sync_playwright() as playwright, open_browser(playwright) as browser:
        page, errors, requests = browser.new_page(), [], []
        page.on("console", lambda message: message.type == "error" and errors.append(message.text))
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("request", lambda request: requests.append(request.url))
        for file, words in pages.items():
            page.goto(file.as_uri())
            assert [word for word in words if word not in page.inner_text("body")] == [], file
            assert page.evaluate("[...document.images].every(image => image.naturalWidth > 0)"), file
            for width in (400, 1280):
                page.set_viewport_size({"width": width, "height": 900})
                assert page.evaluate("document.documentElement.scrollWidth") <= width, file
    assert errors == [] and [url for url in requests if not url.startswith(("file:", "data:"))] == []


@pytest.mark.costly
def test_a_verdict_and_a_table_by_class_are_neither_cut_off_nor_broken_within_a_word(tmp_path):
    from playwright.sync_api import sync_playwright

    run = make_run(tmp_path / "run")
    doubtful = msgspec.structs.replace(LOSS, doubt="the test samples come from too few patients for an interval")
    for worker in (0, 1):
        verdict.write(run / f"w{worker}", of(GAIN, doubtful))
    write_lines(run / "metrics.jsonl", [{"step": 1, "worker": 0, "metric": "utility_by_class", "value": [1.0] * 10}])
    assert main(["report", str(run)]) == 0

    with sync_playwright() as playwright, open_browser(playwright) as browser:
        page = browser.new_page()
        page.goto((run / "report.html").as_uri())
        for width in (400, 1200):
            page.set_viewport_size({"width": width, "height": 900})
            for box in ("#verdict .scroll", ".card:has-text('Utility by class') .scroll"):
                assert page.eval_on_selector(box, "box => box.scrollWidth <= box.clientWidth"), (box, width)
            assert page.eval_on_selector("#verdict td", "cell => getComputedStyle(cell).overflowWrap") != "anywhere"


def test_the_dashboard_follows_a_run_without_a_reload(tmp_path):
    from playwright.sync_api import sync_playwright

    folder = make_run(tmp_path / "runs" / "live")

    def advance(last):
        for worker in (0, 1):
            lines = [stats_line(worker, step) for step in range(10, last + 1, 10)]
            write_lines(folder / f"w{worker}" / "stats.jsonl", lines)

    advance(300)
    command = [sys.executable, "-m", "launch", "dashboard", str(folder.parent), "--port", "0"]
    server = subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    try:
        with hold(folder / "w0/pid"), hold(folder / "w1/pid"), sync_playwright() as play, open_browser(play) as browser:
            page, errors = browser.new_page(), []
            page.set_default_timeout(1000 * DEADLINE_S)
            page.on("pageerror", lambda error: errors.append(str(error)))
            page.goto(server.stdout.readline().strip())
            page.click("table.runs a")
            page.wait_for_selector(".status :text('300 of 1,000')")
            page.evaluate("window.isFirstLoad = true")

            advance(700)
            page.wait_for_selector(".status :text('700 of 1,000')")
            assert page.evaluate("window.isFirstLoad") and errors == []
    finally:
        server.send_signal(signal.SIGINT)
        server.communicate(timeout=DEADLINE_S)
