"""A study without training: its relay, in memory or real, and sites that end with weights and figures which name them.

All weights of a model are the number of its training, and a site's accuracy is `figure(site, training)`. So a test can
tell whose model and whose figures the organiser has got.
"""

import contextlib
import csv
import dataclasses
import functools
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import msgspec
import numpy as np
from safetensors.numpy import load_file

import degan.settings
from degan.assemble import build_setup, deployment_of
from degan.assemble_outgoing import outgoing_of
from degan.core.job.setup import Setup
from degan.core.runtime import connect, final_model
from degan.errors import UsageError
from degan.features.study import invitation
from degan.features.study.organiser import fetch_result, report, study_folder
from degan.features.study.relay import finish_marks
from degan.features.study.site import site_report
from degan.features.study.status import snapshots
from degan.features.study.status.study_run import run_of
from degan.storage.runs.journal import Journal
from degan.utils.logs import Log
from launch.__main__ import main
from launch.hosts import nodes
from peers.bus.redis.client import disconnect, make_client
from peers.bus.redis.observer import NodeStatus
from peers.types import Lease
from tests.support.gates import open_gate
from tests.support.memory_bus import MemoryBus, MemoryHub
from tests.support.servers import free_port
from tests.support.workers import read_text, wait_for

SITES = ("oslo", "berlin", "paris", "hamburg", "lyon")
STEPS = 4
PLAIN = {
    "name": "lungs",
    "device": "cpu",
    "data": {"name": "digits", "batch_size": 8, "split": {"kind": "own"}},
    "classifier": {"name": "logistic", "image_size": 8},
    "mode": {"name": "federated", "fraction": 1},
    "optimiser": {"lr": 0.001},
    "bus": {"begin_with": 2, "on_isolation": "wait"},
    "run": {"steps": STEPS},
}


def figure(site: str, training: int) -> float:
    return (10 * training + SITES.index(site)) / 10_000


def named_by(accuracy: str) -> tuple[str, int]:
    """The inverse of `figure`."""
    training, site = divmod(round(float(accuracy) * 10_000), 10)
    return SITES[site], training


@functools.cache
def _setup() -> Setup:
    return build_setup(degan.settings.build(PLAIN | {"peers": 2}), 0)


class _Bus(MemoryBus):
    def put_report(self, report, seconds, may_replace=True):
        if may_replace or self.worker not in self._hub.reports:
            self._hub.reports[self.worker] = json.loads(report)

    def set_status(self, status):
        self._hub.news[self.worker] = json.loads(status)


class Study:
    """The organiser's side, with the relay in memory."""

    def __init__(self, folder: Path, seats, **blocks):
        self.folder, self.plain, self.seats, self.out = folder, PLAIN | blocks, list(seats), folder / "led"
        self.url, self.lives = "rediss://localhost:1", 0
        self.hub = MemoryHub()
        self.hub.reports, self.hub.news = {}, {}

    def edit(self, **blocks) -> None:
        self.plain = self.plain | blocks

    def _values(self):
        return self.plain | {"peers": {"relay": self.url, "seats": self.seats}}

    @property
    def settings(self):
        inputs = invitation.inputs_digest(None, "", self.plain["data"]["batch_size"])
        return degan.settings.build(self._values() | {"security": {"study": "study-1", "inputs": inputs}})

    def invite(self, site: str):
        """The settings with which the site joins."""
        return self.settings

    def bus(self, settings, worker: int):
        self.lives += 1
        peers = tuple(number for number in range(settings.workers) if number != worker)
        bus = _Bus(self.hub, worker, peers, f"life{self.lives}")
        # A worker asks only for the slots of its own list of seats.
        bus.get_finish_marks = lambda: {k: note for k, note in self.hub.marks.items() if note and k < settings.workers}
        return contextlib.closing(open_gate(bus, settings))

    def restart(self) -> None:
        self.hub.boards.clear()
        self.hub.news.clear()

    def look(self):
        hub, slots = self.hub, range(len(self.seats))
        sights = [
            NodeStatus(news=hub.news.get(k, {}), report=hub.reports.get(k, {}), mark=hub.marks.get(k, b""))
            for k in slots
        ]
        return snapshots.seen(self.settings, sights)

    def report(self) -> int:
        def fetch():
            with self._organisers_bus() as bus, contextlib.suppress(UsageError):
                fetch_result.fetch(bus, self.settings, self.out)

        try:
            return report.update(self.out, self.settings, {}, self.look(), fetch, Log())
        except UsageError:
            return 2

    def _organisers_bus(self):
        return self.bus(self.settings, 0)

    def rows(self) -> dict[str, dict[str, str]]:
        with open(self.out / "table.csv", newline="") as file:
            # The table leaves the state out when all sites have finished.
            return {row["site"]: {"state": "finished", "accuracy": ""} | row for row in csv.DictReader(file)}

    def model(self, folder: Path | None = None) -> float | None:
        """The value of all weights of the organiser's model; None where it has none."""
        for file in (folder or self.out).glob("w0/checkpoints/*/model.safetensors"):
            (value,) = {float(value) for tensor in load_file(file).values() for value in np.unique(tensor)}
            return value
        return None

    def close(self) -> None:
        pass


class RealStudy(Study):
    """The same with `degan relay`, `degan invite`, and their users, keys and certificates."""

    def __init__(self, folder: Path, seats, **blocks):
        super().__init__(folder, seats, **blocks)
        self.url = f"rediss://localhost:{free_port()}"
        self._start()

    @property
    def file(self) -> str:
        (self.folder / "study.yaml").write_text(json.dumps(self._values()))
        return str(self.folder / "study.yaml")

    @property
    def settings(self):
        return study_folder.organiser_settings(self.file)

    def _start(self) -> None:
        log, kept = self.folder / "relay.log", self._kept()
        # A restart must not apply an edit of the seats that no invitation has made known.
        target = self.folder / "study.study" / study_folder.RELAY
        command = [sys.executable, "-m", "launch", "relay", str(target) if target.exists() else self.file]
        with open(log, "wb") as output:
            self._relay = subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True)
        wait_for(lambda: "Ready to accept" in read_text(log), "the relay")
        wait_for(lambda: self._at_relay() == kept, "the marks to be back")

    def _kept(self) -> dict[str, bytes]:
        file = self.folder / "study.study" / study_folder.RELAY / finish_marks.MARKS
        return msgspec.json.decode(file.read_bytes(), type=dict[str, bytes]) if file.exists() else {}

    def _at_relay(self) -> dict[str, bytes]:
        home = self.folder / "study.study"
        access = study_folder._access(home, "marks", study_folder.read_passwords(home, "")[study_folder.MARKS_ENTRY])
        with contextlib.closing(make_client(self.url, access)) as client:
            keys = client.keys(finish_marks.PATTERN)
            found = dict(zip(map(bytes.decode, keys), client.mget(keys) if keys else [], strict=True))
            disconnect(client)
        return found

    def restart(self) -> None:
        wait_for(lambda: self._kept() == self._at_relay(), "the marks to be saved")
        self.close()
        self._start()

    def invite(self, site: str):
        self.lives += 1
        path, secrets = self.folder / f"{self.lives}.invite", self.folder / f"secrets{self.lives}"
        assert main(["invite", self.file, "--site", site, "--out", str(path)]) == 0
        invited = invitation.read(path)
        nodes.write_secrets(secrets, invited.files)
        security = {"folder": str(secrets), "study": invited.identity, "inputs": invited.inputs}
        return degan.settings.build(degan.settings.parse(invited.settings) | {"security": security})

    def bus(self, settings, worker: int):
        return contextlib.closing(connect.open_briefly(settings, worker, outgoing=outgoing_of(settings)))

    def look(self):
        (look,) = run_of(self.file).looks()
        return look

    def _organisers_bus(self):
        self.lives += 1
        settings, secrets = self.settings, self.folder / f"secrets{self.lives}"
        study_folder.write_reader_secrets(self.file, secrets)
        security = {"folder": str(secrets), "study": settings.security.study, "inputs": settings.security.inputs}
        return self.bus(degan.settings.changed(settings, security=security), 0)

    def close(self) -> None:
        os.killpg(self._relay.pid, signal.SIGKILL)
        self._relay.wait()


class Site:
    """What a site with one invitation does at the relay, in the order of `degan.core.job.loop.Loop`."""

    def __init__(self, study: Study, name: str):
        self.study, self.name, self.settings = study, name, study.invite(name)
        self.worker = self.settings.seats.index(name)
        self.deployment = deployment_of(self.settings)
        self.setup = dataclasses.replace(
            _setup(), settings=self.settings, worker=self.worker, outgoing=outgoing_of(self.settings)
        )

    def bus(self):
        return self.study.bus(self.settings, self.worker)

    def hold(self, weights: float):
        """Give the learner, which all sites share, these weights; returns them for a mark."""
        learner = self.setup.learner
        learner.load_parameters((0, learner.size), np.full(learner.size, weights, np.float32))
        return final_model.models_of(self.settings, learner, {}, STEPS)

    def finish(self, training: int, gives: bool = True, weights: float | None = None) -> None:
        with self.bus() as bus:
            self._train(bus, training, STEPS)
            self._post(bus, self.hold(training if weights is None else weights), gives)
            self._report(bus, training, STEPS)

    def stop(self, training: int, step: int = 2, has_failed: bool = False) -> None:
        with self.bus() as bus:
            self._train(bus, training, step)
            self._report(bus, training, step, has_failed)

    def repeat(self, training: int, weights: float | None = None, is_taken: bool = False) -> str:
        """Start again with a final checkpoint; returns the warning."""
        models = self.hold(training if weights is None else weights)
        with self.bus() as bus:
            plan = final_model.reoffer(bus, self.settings, self.setup.learner, self.setup.facts, models)
            if plan.must_mark:
                self._post(bus, models, plan.must_give, is_taken)
            self._report(bus, training, STEPS)
        return plan.warning

    def take(self) -> float | None:
        """Come after the end; returns the weights that the site has got."""
        self.hold(-1)
        with self.bus() as bus:
            if self.deployment.take(bus, self.setup.learner, self.setup.facts) is None:
                return None
            weights = float(self.setup.learner.parameters((0, 1))[0])
            final_model.mark_fetched(
                bus, self.settings, self.setup.facts, self.hold(weights), None, self.deployment.mark_ttl_s
            )
            self._report(bus, round(weights), STEPS)
        return weights

    def must_wait(self) -> bool:
        """Whether others have finished, so that the site may not train."""
        with self.bus() as bus:
            return bool(self.deployment.watch(bus)())

    def _post(self, bus, models, gives: bool, is_taken: bool = False) -> None:
        if gives:
            final_model.give(
                bus,
                self.settings,
                self.setup.learner,
                self.setup.facts,
                {},
                classes=10,
                outgoing=outgoing_of(self.settings),
            )
        final_model.mark(bus, self.settings, self.setup.facts, models, is_taken, ttl_s=self.deployment.mark_ttl_s)

    def _journal(self, training: int, step: int) -> Journal:
        self.study.lives += 1
        journal = Journal(self.study.folder / f"run{self.study.lives}", self.worker, print)
        journal.folder.mkdir(parents=True)
        journal.stats({"step": step, "images": step})
        journal.metric(step, step, "accuracy", figure(self.name, training), 0.0)
        return journal

    def _train(self, bus, training: int, step: int) -> None:
        lease = Lease(self.worker, bus.incarnation, "host", 1, "", "training", step=step)
        bus.acquire_lease(lease, 60, lambda old: True)
        bus.set_status(self._journal(training, step).newest)
        bus.renew_lease(lease, 60)
        bus.release_lease()

    def _report(self, bus, training: int, step: int, has_failed: bool = False) -> None:
        site_report.send(bus, self.setup, self._journal(training, step).folder.parent, None if has_failed else step)
