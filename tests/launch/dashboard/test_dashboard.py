"""The live page: what it shows, what changes while a run goes on, and the requests that it refuses."""

import itertools
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
from starlette.testclient import TestClient

from degan.errors import UsageError
from degan.utils.pid_files import hold
from launch.dashboard import run_cache, server
from launch.dashboard.follower import Follower
from launch.dashboard.run_cache import RunCache
from launch.output import Output
from tests.support.browser import CHROMIUM, open_browser
from tests.support.run_folders import Page, make_leader_based_run, make_run, metric_lines, stats_line, write_lines
from tests.support.wheels import CHECKOUT_PATH

ROOT = Path(__file__).parents[3]
MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture
def runs(tmp_path, monkeypatch):
    monkeypatch.setattr(run_cache, "LOOK_S", 0.0)
    monkeypatch.setattr(run_cache, "READ_BUDGET_S", 100.0)
    make_run(tmp_path / "runs" / "one")
    make_run(tmp_path / "runs" / "two", "seed=2")
    make_leader_based_run(tmp_path / "runs" / "sweep" / "three")
    return tmp_path / "runs"


@pytest.fixture
def client(runs):
    with TestClient(server.build(RunCache([runs]))) as client:
        yield client


def append(folder: Path, step: int) -> None:
    with open(folder / "w0" / "stats.jsonl", "a") as file:
        file.write(json.dumps(stats_line(0, step)) + "\n")


@pytest.mark.slow
def test_all_runs_and_each_of_them(client, runs):
    answer = client.get("/")
    page = Page(answer.text)
    assert answer.status_code == 200 and "one mode" not in page.text
    assert "one partial_exchange · mnist · 2 workers Finished still improving at the end 1,000 steps" in page.text
    assert "35.3 classifier distance 2 MB" in page.text and "3 runs" in page.text
    assert "three federated · digits · 3 workers Finished" in page.text and page.tags.count("progress") == 3
    assert ("src", "runs/one/samples.png?of=fakes-001000") in page.attributes
    assert client.get("/runs/one/samples.png").content == (runs / "one" / "fakes-001000.png").read_bytes()
    assert ("href", "runs/one/") in page.attributes and ("src", "live.js") in page.attributes
    answer = client.get("/runs/three/")
    assert "Worker 0 led all of them" in Page(answer.text).text
    # The report's links lead to its files, and its page has no script but that of the server.
    links = [value for name, value in Page(answer.text).attributes if name == "href" and not value.startswith("#")]
    assert links[0] == "../../" and "w1/stats.jsonl" in links
    for link in links[1:]:
        assert client.get(f"/runs/three/{link}").content == (runs / "sweep" / "three" / link).read_bytes()
    assert "changes?since=" in client.get("/live.js").text


@pytest.mark.slow
def test_a_page_may_load_nothing_from_elsewhere_and_run_no_inline_script(client):
    for path in ("/", "/runs/three/"):
        answer = client.get(path)
        assert Page(answer.text).security_policy() == {
            "default-src 'none'",
            "img-src 'self' data:",
            "style-src 'unsafe-inline'",
            "script-src 'self'",
            "connect-src 'self'",
        }
        assert answer.headers["Referrer-Policy"] == "no-referrer"
    assert client.get("/runs/three/w1/stats.jsonl").headers["X-Content-Type-Options"] == "nosniff"


@pytest.mark.slow
def test_a_folder_that_is_deleted_has_no_runs(client, runs):
    shutil.rmtree(runs)
    assert client.get("/").status_code == 200 and client.get("/runs/one/").status_code == 404


def test_a_follower_that_is_closed_writes_nothing_more(tmp_path, monkeypatch):
    look = {"workers": [{"worker": 0, "state": "training", "why": "", "stats": {"step": 1}, "metrics": {}}]}
    monkeypatch.setattr("launch.status.remote_run.RemoteRun.looks", lambda run, every_s=None: [look])
    follower = Follower("smoke", tmp_path)
    assert (follower.folder / "w0" / "stats.jsonl").exists()
    follower.close()
    shutil.rmtree(follower.folder)
    look["workers"][0]["stats"]["step"] = 2
    follower.note(look)
    assert not follower.folder.exists()


@pytest.mark.slow
def test_ticked_runs_are_compared(client):
    assert "Settings that differ" in client.get("/compare?run=one&run=three").text
    assert client.get("/compare?run=one").status_code == client.get("/compare?run=one&run=one").status_code == 400
    assert client.get("/compare?run=one&run=../one").status_code == 404


@pytest.mark.slow
def test_changes_arrive_and_a_run_may_be_deleted_while_it_is_watched(client, runs):
    version = re.search(r'data-version="(\d+)"', client.get("/runs/one/").text)[1]
    assert client.get(f"/runs/one/changes?since={version}").json()["parts"] == {}
    append(runs / "one", 1010)
    changed = client.get(f"/runs/one/changes?since={version}").json()["parts"]
    # The parts without a new value are not sent again.
    assert "1,010" in changed["state"] and {"samples", "data", "settings"}.isdisjoint(changed)
    shutil.rmtree(runs / "one")
    assert client.get("/runs/one/changes").status_code == 404


@pytest.mark.slow
def test_another_run_in_the_same_files_is_read_from_its_start(client, runs):
    before = client.get("/runs/one/changes").json()
    for worker in (0, 1):
        lines = [stats_line(worker, step, d_loss=0.987654321) for step in range(7, 2001, 7)]
        write_lines(runs / "one" / f"w{worker}" / "stats.jsonl", lines)
    after = client.get("/runs/one/changes").json()
    assert after["start"] != before["start"] and "no restart" in after["parts"]["faults"]


@pytest.mark.slow
def test_many_watchers_cost_one_reading(runs, monkeypatch):
    found, read, seen = RunCache([runs]), run_cache.RunReader.read, []
    monkeypatch.setattr(run_cache, "LOOK_S", 60.0)
    monkeypatch.setattr(run_cache.RunReader, "read", lambda reader: seen.append(reader) or read(reader))
    with ThreadPoolExecutor(8) as pool:
        pages = list(pool.map(lambda _: found.page("one").parts(), range(20)))
    assert len(seen) == 1 and all(page == pages[0] for page in pages)
    # The pages of runs that nobody has seen for long are dropped.
    monkeypatch.setattr(run_cache, "MAX_CACHED_PAGES", 1)
    one, two = found.page("one"), found.page("two")
    assert found.page("two") is two and found.page("one") is not one


@pytest.mark.slow
def test_a_page_that_is_slow_to_draw_has_its_state_at_once_and_its_charts_later(runs, monkeypatch):
    clock = [0.0]
    costs = itertools.count(step=10 * run_cache.RENDER_BUDGET_S)
    times = SimpleNamespace(monotonic=lambda: clock[0], thread_time=lambda: next(costs), time_ns=time.time_ns)
    monkeypatch.setattr(run_cache, "time", times)
    monkeypatch.setattr(run_cache, "LOOK_S", 1.0)
    page = run_cache.CachedPage(runs / "one")
    page.parts()
    append(runs / "one", 1010)
    clock[0] = 2.0
    assert "1,010" in page.parts()["state"].html and "1,010" not in page.parts()["workers"].html
    clock[0] = 11.0
    assert "1,010" in page.parts()["workers"].html


@pytest.mark.slow
def test_the_list_has_its_rows_as_they_are_read_and_the_newest_run_first(runs, monkeypatch):
    clock, glance, read = [0.0], run_cache.read_latest, []

    def slowly(folder):
        clock[0] += 2 * run_cache.READ_BUDGET_S
        read.append(folder.name)
        return glance(folder)

    monkeypatch.setattr(run_cache, "read_latest", slowly)
    monkeypatch.setattr(run_cache, "time", SimpleNamespace(monotonic=lambda: clock[0], time_ns=time.time_ns))
    os.utime(runs / "two", (0, time.time() + 60))
    found = RunCache([runs])
    first = found.overview()
    assert list(first) == ["count", "run-two"] and first["count"].html == "1 of 3 runs"
    found.read_rows()
    shutil.rmtree(runs / "one")
    later = found.overview()
    assert len(read) == 3, "a run that has not changed is read once"
    assert later["run-two"] == first["run-two"] and later["count"].html == "2 runs" and not later["run-one"].html


@pytest.mark.slow
def test_a_run_whose_workers_are_killed_is_no_longer_running(runs):
    """No file changes."""
    append(runs / "one", 500)
    (runs / "one" / "w1" / "stats.jsonl").write_text("")
    found = RunCache([runs])
    with hold(runs / "one" / "w0" / "pid"):
        assert "Running" in found.overview()["run-one"].html and "Running" in found.page("one").parts()["state"].html
    assert "Running" not in found.overview()["run-one"].html + found.page("one").parts()["state"].html


@pytest.mark.slow
def test_a_run_without_samples_has_its_curve_and_any_name_has_its_page(client, runs):
    folder = make_run(runs / os.fsdecode(b"r\xff #?"))
    for path in folder.glob("*.png"):
        path.unlink()
    row = re.search(r'(?s)<tr id="run-r.*?</tr>', client.get("/").text)[0]
    assert "<img" not in row and '<path class="line' in row
    assert client.get("/" + re.search(r'href="(.*?)"', row)[1]).status_code == 200


# --- refused requests -----------------------------------------------------------------------------


@pytest.mark.slow
def test_no_path_leads_out_of_the_runs(client, runs, tmp_path):
    (tmp_path / "secret").write_text("secret")
    (runs / "one" / "notes.txt").write_text("secret")
    (runs / "two" / "metrics.jsonl").unlink()
    (runs / "two" / "metrics.jsonl").symlink_to(tmp_path / "secret")
    ways = ["../", "..%2f", "%2e%2e/", "%2e%2e%2f", "..%252f", "..\\", "%5c..%5c", "....//", "/", "%00", "//", "./../"]
    targets = ["secret", "../secret", "etc/passwd", "../../etc/passwd", "notes.txt", "one/notes.txt"]
    tried = [
        f"/runs/{run}/{way * depth}{target}"
        for run in ("one", "..")
        for way in ways
        for target in targets
        for depth in (1, 3)
    ]
    tried += ["/runs/one/notes.txt", "/runs/two/metrics.jsonl", "/runs/none/", f"/runs/{'x' * 20_000}/"]
    assert len(tried) > 100
    for path in tried:
        answer = client.get(path)
        assert "secret" not in answer.text and "root:" not in answer.text, path
        assert answer.status_code in (404, 307) or answer.url.path == "/", path
    (runs / "two" / "fakes-999999.png").symlink_to(runs / "one" / "fakes-001000.png")
    assert client.get("/runs/two/samples.png").status_code == 404
    assert client.post("/").status_code == 405
    assert client.get(f"/compare?{'run=x&' * 9_000}").status_code in (400, 404)


@pytest.mark.slow
def test_texts_of_a_run_are_no_markup(client, runs):
    folder = runs / MARKUP.replace("/", "")
    make_run(folder)
    with open(folder / "metrics.jsonl", "a") as file:
        file.writelines(json.dumps(line | {"metric": f"fid5_{MARKUP}"}) + "\n" for line in metric_lines(0, [5]))
    (folder / "log.txt").write_text(f"2026-01-01 10:00:00 {MARKUP} redis://:secret@host:1\n")
    for path in ("/", "/runs/" + urllib.request.quote(folder.name) + "/"):
        answer = client.get(path)
        assert answer.status_code == 200 and "<img src=x" not in answer.text and "&lt;img src=x" in answer.text
    assert "10:00:00 &lt;img" in answer.text and "secret" not in answer.text


@pytest.mark.slow
def test_beyond_this_machine_a_token_is_needed(runs):
    with TestClient(server.build(RunCache([runs]), token="right")) as client:
        for path in ("/", "/runs/one/", "/changes", "/live.js", "/?token=wrong", "/?token=", "/?token=%C3%A4"):
            assert client.get(path).status_code == 403, path
        answer = client.get("/?token=right")
        assert answer.status_code == 200 and "token" not in str(answer.url) and "one" in answer.text
        assert client.get("/runs/one/").status_code == 200, "the cookie stays"


def test_the_address_for_others_names_this_machine(runs, monkeypatch, capsys):
    real, asked = socket.create_server, []
    monkeypatch.setattr(
        server.socket, "create_server", lambda address, **more: asked.append(address) or real(("127.0.0.1", 0))
    )
    monkeypatch.setattr(server.uvicorn.Server, "run", lambda self, sockets: sockets[0].close())
    assert server.serve([str(runs)], "0.0.0.0", 0, Output()) == 0 and asked == [("0.0.0.0", 0)]
    assert re.match(rf"http://{socket.gethostname()}:\d+/\?token=.{{20}}", capsys.readouterr().out)


@pytest.mark.slow
def test_two_pages_on_two_ports_of_a_host_keep_their_tokens(runs):
    """A browser gives the cookies of a host to all of its ports; two tunnels of ssh end at one host, too."""
    first, second = (
        TestClient(server.build(RunCache([runs]), token=f"of {port}"), base_url=f"http://localhost:{port}")
        for port in (8080, 8081)
    )
    assert first.get("/?token=of 8080").status_code == 200
    second.cookies = first.cookies
    assert second.get("/").status_code == 403
    answer = second.get("/?token=of 8081", follow_redirects=False)
    # A link from another site, such as a mail, brings such a cookie; a form of one does not.
    assert "samesite=lax" in answer.headers["set-cookie"].lower()
    first.cookies = second.cookies
    assert first.get("/").status_code == second.get("/").status_code == 200


@pytest.mark.slow
def test_a_page_of_another_site_cannot_read_by_a_name_of_its_own(runs):
    with TestClient(server.build(RunCache([runs]), hosts=["127.0.0.1"]), base_url="http://127.0.0.1") as client:
        assert client.get("/").status_code == 200
        assert client.get("/", headers={"Host": "evil.example"}).status_code == 400


def test_a_folder_may_be_made_later(tmp_path, monkeypatch):
    monkeypatch.setattr("launch.dashboard.run_cache.LOOK_S", 0.0)
    cache = RunCache([tmp_path / "later"])
    assert "No run yet" in cache.overview()["count"].html
    make_run(tmp_path / "later/first")
    assert cache.overview()["count"].html == "1 run"


def test_a_port_that_is_taken(runs):
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        pytest.raises(UsageError, match="in use.*--port"),
    ):
        server.serve([str(runs)], "127.0.0.1", taken.getsockname()[1], None)
    for port in (-1, 99999):
        with pytest.raises(UsageError, match="--port"):
            server.serve([str(runs)], "127.0.0.1", port, None)


# --- in a browser -----------------------------------------------------------------------------------


@pytest.mark.release
@pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium")
def test_a_run_is_watched_in_a_browser_while_it_trains(tmp_path):
    """The page follows a run without being loaded again; the slider, the choice and the keys work."""
    from playwright.sync_api import sync_playwright

    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    (tmp_path / "runs").mkdir()
    words = ["local", "smoke", "--out", "runs/live", "--set", "run.steps=3000", "--set", "run.evaluate_every=300"]
    more = ["--set", "run.snapshot_every=300", "--set", "run.log_every=20"]
    command = [sys.executable, "-m", "launch"]
    here = {"cwd": tmp_path, "env": environment | {"PYTHONPATH": CHECKOUT_PATH}, "stdout": subprocess.DEVNULL}
    local = subprocess.Popen([*command, *words, *more], **here)
    serve = [*command, "dashboard", str(tmp_path / "runs"), "--port", "0"]
    page_server = subprocess.Popen(serve, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    try:
        address = page_server.stdout.readline().strip()
        with sync_playwright() as play:
            browser = open_browser(play)
            page, errors = browser.new_page(), []
            page.on("console", lambda said: errors.append(said.text) if said.type == "error" else None)
            page.on("pageerror", lambda error: errors.append(str(error)))
            page.goto(address)
            page.wait_for_selector("text=live", timeout=60_000)
            page.click("table.runs a")
            steps, deadline = set(), time.monotonic() + 90
            while len(steps) < 20 and time.monotonic() < deadline and local.poll() is None:
                steps.add(page.inner_text(".status span"))
                page.wait_for_timeout(300)
            assert len(steps) >= 20 or (local.poll() is not None and len(steps) > 5)
            page.wait_for_selector("#frame-3", state="attached", timeout=60_000)
            page.press(".film > input", "ArrowLeft")
            page.wait_for_selector(".frames figure:visible:not(:last-child)")
            assert page.locator(".frames figure:visible").count() == 1
            for width in (360, 1920):
                page.set_viewport_size({"width": width, "height": 900})
                assert page.evaluate("document.documentElement.scrollWidth") <= width
            assert errors == []
            browser.close()
    finally:
        for process in (local, page_server):
            process.send_signal(signal.SIGINT)
            process.communicate(timeout=90)
