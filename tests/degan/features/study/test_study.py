"""A study over a relay: sites with an invitation and no open port, from `relay` to the report."""

import contextlib
import datetime
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from safetensors.numpy import load_file

import degan
import degan.settings
from benchmarks.support.namespaces import namespaces
from degan.cli.record import main as record
from degan.features.study.organiser import study_folder as studies
from degan.storage.runs.lines import read_lines
from launch.__main__ import main
from tests.support import commands, sockets
from tests.support.http_proxy import VARIABLES
from tests.support.options import with_defaults
from tests.support.secured import tls_server
from tests.support.servers import free_port
from tests.support.workers import DEADLINE_S, read_text, wait_for

pytestmark = pytest.mark.slow

STUDY = """\
name: three-sites
connect_timeout_s: 2
device: cpu
peers: {{relay: "rediss://{host}:{port}", seats: [hamburg, berlin, paris]}}
data: {{name: digits, batch_size: 8}}
model: {{name: mlp, latent: 4, hidden: 8, image_size: 16}}
mode: {{name: federated, local_steps: 2, fraction: 1}}
bus: {{begin_with: 2, lease_s: 4, on_isolation: wait}}
run: {{steps: {steps}, log_every: 1, evaluate_every: 0, snapshot_every: 0, checkpoint_every: 20}}
"""


class Study:
    def __init__(self, folder: Path, steps=100, host="localhost", inside=None):
        # The words before a command, by site, that let it run in a network of its own.
        self._inside = inside or {}
        self.folder, self.file, self.started = folder, folder / "study.yaml", []
        self.file.write_text(STUDY.format(host=host, port=free_port(), steps=steps))

    def start(self, name, *words):
        log = self.folder / f"{name}.log"
        with open(log, "ab") as output:
            child = subprocess.Popen(
                [*self._inside.get(name, ()), sys.executable, "-m", "launch", *map(str, words)],
                cwd=self.folder,
                stdout=output,
                stderr=output,
            )
        child.log = log
        self.started.append(child)
        return child

    def relay(self, *words):
        child = self.start("relay", "relay", self.file, *words)
        wait_for(lambda: "Ready to accept" in read_text(child.log) or child.poll() is not None, "the relay")
        assert child.poll() is None, read_text(child.log)
        return child

    def invite(self, site, *words):
        options = with_defaults(["--out", str(self.folder / site)], words)
        assert main(["invite", str(self.file), "--site", site, *options]) == 0
        return self.folder / site

    def join(self, site, *words, name=None):
        name = name or site
        return self.start(name, "join", self.folder / site, "--out", self.folder / "runs" / name, *words)

    def step(self, site):
        found = list((self.folder / "runs" / site).glob("w*/stats.jsonl"))
        lines = read_lines(found[0]) if found else []
        return lines[-1]["step"] if lines else 0

    def close(self):
        """End the sites first: without their relay they wait for several timeouts."""
        for are_relays in (False, True):
            children = [child for child in self.started if (child.log.stem == "relay") == are_relays]
            for child in children:
                child.terminate()
            for child in children:
                child.wait(DEADLINE_S)


@pytest.fixture
def make(tmp_path, monkeypatch):
    if tls_server() is None:
        pytest.skip("no redis-server >= 7 with TLS on PATH")
    monkeypatch.chdir(tmp_path)
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    made = []

    def study(**words):
        made.append(Study(tmp_path, **words))
        return made[-1]

    yield study
    for one in made:
        one.close()


def begun(site):
    return [int(round) for round in re.findall(r"(?:begins|joins) at round (\d+)", read_text(site.log))]


def last_line(site):
    return read_text(site.log).strip().splitlines()[-1]


# The sockets are looked up in the tree of each site's processes.
def test_a_study_from_the_relay_to_the_report_without_one_of_its_sites(make, capsys, monkeypatch):
    study = make(steps=60)
    study.relay()
    for site in ("hamburg", "berlin"):
        study.invite(site)
    with monkeypatch.context() as patch:
        # A fork is no descendant of its site, so its sockets would not be seen.
        patch.setenv(commands.SOCKET, "")
        sites = [study.join(site) for site in ("hamburg", "berlin")]
    with sockets.watch(*(site.pid for site in sites)) as opened:
        assert [site.wait(DEADLINE_S) for site in sites] == [0, 0], read_text(sites[0].log)
    assert opened.listening == set() and (len(opened.connected) >= 2 or sys.platform != "linux")
    said = read_text(sites[0].log)
    assert "To the other sites alone go:" in said.partition("starting:")[0], "before anything leaves"
    assert "berlin" in said and "worker 1" not in said
    assert study.step("hamburg") == study.step("berlin") == 60
    assert record([str(study.folder / "runs" / "berlin")]) == 0
    told = capsys.readouterr().out
    assert "answers to a leader" in told and "no noise was added" in told
    sent = read_lines(study.folder / "runs/berlin/w1/sent.jsonl")
    assert {line["to"] for line in sent if line["kind"] == "result"} == {"0"}
    # A weight has four bytes, and a worker sends all of them in each round.
    assert sum(line["bytes"] for line in sent if line["kind"] == "result") > 60 * 4 * 1000

    study.invite("paris")
    late = study.join("paris")
    assert late.wait(DEADLINE_S) == 0, "a site that has missed the whole study"
    assert "has the final model" in read_text(late.log) and (study.folder / "runs/paris/report.html").exists()


def test_a_relay_that_was_away_for_longer_than_a_lease_and_lost_all_stops_nobody(make):
    study = make(steps=100_000)
    study.file.write_text(study.file.read_text().replace("checkpoint_every: 20", "checkpoint_every: 0"))
    relay = study.relay()
    for site in ("hamburg", "berlin"):
        study.invite(site)
        study.join(site)
    wait_for(lambda: study.step("hamburg") >= 25 <= study.step("berlin"), "both to train")
    relay.terminate()
    relay.wait(20)
    sites = study.started[1:]
    wait_for(lambda: all("bus.on_isolation: wait)" in read_text(site.log) for site in sites), "both to wait")
    reached = study.step("hamburg")
    study.relay()
    wait_for(lambda: all(len(begun(site)) >= 2 for site in sites), "both to begin anew")
    step = study.step("hamburg")
    wait_for(lambda: study.step("hamburg") > step + 5 and study.step("berlin") > step + 5, "both to train")
    assert begun(sites[0])[1] >= 24 and begun(sites[0])[1] >= reached - 3, "from the newest round, of no checkpoint"


@pytest.mark.release
def test_a_site_that_was_away_at_the_end_gets_the_final_model(make, monkeypatch):
    study = make(steps=50)
    monkeypatch.setenv("DEGAN_FAULTS", "w2@step25:term")
    # Two sites alone could finish before the third has started.
    study.file.write_text(study.file.read_text().replace("begin_with: 2", "begin_with: 3"))
    study.relay()
    for site in ("hamburg", "berlin", "paris"):
        study.invite(site)
        study.join(site)
    _, hamburg, berlin, paris = study.started
    assert [site.wait(DEADLINE_S) for site in (paris, hamburg, berlin)] == [0, 0, 0]
    assert (study.step("paris"), study.step("hamburg")) == (25, 50)
    monkeypatch.delenv("DEGAN_FAULTS")
    late = degan.join(study.folder / "paris", out=study.folder / "runs" / "paris", settings={"run.log_every": 5})
    assert "has the final model from hamburg" in read_text(late.folder / "w2" / "log.txt")
    assert (late.folder / "report.html").exists()
    final = [study.folder / f"runs/{site}/w{k}/checkpoints/000050" for k, site in ((0, "hamburg"), (2, "paris"))]
    mine, theirs = (load_file(folder / "model.safetensors") for folder in final)
    assert mine.keys() == theirs.keys() and all((mine[name] == theirs[name]).all() for name in mine)


@pytest.mark.costly
def test_a_site_whose_invitation_is_withdrawn_is_out_and_the_others_go_on(make):
    study = make(steps=100_000)
    study.relay()
    for site in ("hamburg", "berlin", "paris"):
        study.invite(site)
        study.join(site)
    _, hamburg, berlin, paris = study.started
    for site in ("hamburg", "berlin", "paris"):
        wait_for(lambda site=site: study.step(site) >= 5, f"{site} to train")
    assert main(["invite", str(study.file), "--site", "paris", "--withdraw"]) == 0
    assert paris.wait(DEADLINE_S) == 2
    last = read_text(paris.log).strip().splitlines()[-1]
    assert "this invitation is withdrawn" in last, last
    step = study.step("hamburg")
    wait_for(lambda: study.step("hamburg") > step + 5 and study.step("berlin") > step + 5, "the others")
    assert hamburg.poll() is None is berlin.poll()
    assert main(["stop", str(study.file)]) == 0
    assert [hamburg.wait(DEADLINE_S), berlin.wait(DEADLINE_S)] == [0, 0]


@pytest.mark.release
def test_sites_that_do_not_fit_are_named_there_and_in_the_leaders_log(make, tmp_path, monkeypatch):
    study = make(steps=1_000_000)
    study.relay()
    for site in ("hamburg", "berlin", "paris"):
        study.invite(site)
    leader = study.join("hamburg")
    study.join("berlin")
    wait_for(lambda: study.step("berlin") >= 3, "two to train")

    def is_named(child, words):
        wait_for(lambda: words in read_text(child.log), words)

    other = study.join("paris", "--set", "seed=5", name="other")
    assert other.wait(DEADLINE_S) == 2 and "seed is 5 here" in last_line(other)
    is_named(leader, "paris was refused")

    twice = study.join("berlin", name="twice")
    assert twice.wait(DEADLINE_S) == 2 and "an invitation serves one machine at a time" in last_line(twice)
    is_named(leader, "berlin was refused")

    studies.create_folder(degan.settings.load(study.file), tmp_path / "another", datetime.datetime.now(datetime.UTC))
    assert main(["invite", str(study.file), "--site", "paris", "--study", "another", "--out", "strange"]) == 0
    strange = study.join("strange")
    assert strange.wait(DEADLINE_S) == 2 and "not for the study that the relay serves" in last_line(strange)

    monkeypatch.setenv("DEGAN_FAULTS", "w2:attack:nan")
    is_named(study.join("paris"), "has left this worker's answer out")
    is_named(leader, "the result of paris is not finite")
    assert len(begun(leader)) == 1 and leader.poll() is None


@pytest.mark.release
def test_a_site_keeps_its_checkpoints_when_seats_are_given_up_and_added(make):
    study = make(steps=20)
    study.relay()
    for site in ("hamburg", "paris"):
        study.invite(site)
    assert [child.wait(DEADLINE_S) for child in (study.join("hamburg"), study.join("paris"))] == [0, 0]

    changed = study.file.read_text().replace("hamburg, berlin, paris", "porto, paris, rome, oslo")
    study.file.write_text(changed.replace("steps: 20,", "steps: 400,"))
    (study.folder / "paris").unlink()
    for site in ("paris", "porto"):
        study.invite(site)
    paris, porto, hamburg = (study.join(site) for site in ("paris", "porto", "hamburg"))
    assert [paris.wait(DEADLINE_S), porto.wait(DEADLINE_S), hamburg.wait(DEADLINE_S)] == [0, 0, 2]
    assert begun(paris) == [0, 20]
    assert "begins at round" not in read_text(porto.log), "the first seat has no checkpoint, and must not begin anew"
    assert (study.folder / "runs/porto/w0/checkpoints/000400").exists()


# Nobody can open a connection to a host with these rules; its own connections get their answers.
CLOSED = """\
table inet closed {
  chain input {
    type filter hook input priority 0; policy drop;
    iif lo accept
    ct state established,related accept
    icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
  }
}
"""


@pytest.mark.skipif(
    os.geteuid() != 0 or not (shutil.which("ip") and shutil.which("nft")), reason="needs root, ip and nft"
)
def test_sites_that_accept_no_connection_train_over_the_relay(make):
    with contextlib.ExitStack() as stack:
        try:
            hosts = stack.enter_context(namespaces(3))
        except SystemExit:
            pytest.skip("no network namespaces here")
        for number in (1, 2):
            closed = subprocess.run([*hosts.prefix(number), "nft", "-f", "-"], input=CLOSED, text=True)
            if closed.returncode:
                pytest.skip("no firewall in a namespace here")
        inside = {name: hosts.prefix(number) for number, name in enumerate(("relay", "hamburg", "berlin"))}
        study = make(steps=40, host=hosts.address(0), inside=inside)
        study.relay()
        for site in ("hamburg", "berlin"):
            study.invite(site)
        sites = [study.join(site) for site in ("hamburg", "berlin")]
        assert [site.wait(DEADLINE_S) for site in sites] == [0, 0], read_text(sites[0].log)
        assert study.step("hamburg") == study.step("berlin") == 40
        assert (study.folder / "runs/berlin/report.html").exists()
