"""Whole workers as threads, and a relay in memory that keeps all that has passed their gates.

Each site has its own data, run folder and signals. The sites share a ledger, as those of one machine do.
"""

import contextlib
import functools
import io
import json
import os
from collections import defaultdict
from dataclasses import dataclass, field

import msgpack
import msgspec
import numpy as np
from torch import nn

import degan.settings
from degan.core.job import describe
from degan.core.job.process.origin import ProcessContext
from degan.core.job.process.signals import Signals, ThreadSignals
from degan.core.runtime import connect
from degan.models import private_classifier
from degan.settings.private_defaults import ROUNDS
from degan.storage.runs.lines import read_lines
from degan.worker import __main__ as program
from peers.wire.header import decode_header
from tests.support.fleets import in_threads
from tests.support.memory_bus import MemoryBus, still_hub

SEATS = ("oslo", "berlin", "paris", "lyon", "rome")
CLASSES = ["normal", "cyst"]
SIDE = 16
# The rounds of the private recipe, and of the other runs.
STEPS = 2
_FIELDS = functools.cache(msgspec.structs.fields)


def patients_of(site: int) -> int:
    """The number of a site's training patients; each has two images."""
    return 3 + site


def write_data(path, site: int, has_validation: bool) -> str:
    """The validation data is one image with both labels, so that no round is better than the first."""
    random = np.random.default_rng(site)
    sizes = {"test": 10, "val": 2 * has_validation, "train": 2 * patients_of(site)}
    arrays = {}
    for part, size in sizes.items():
        if size:
            arrays[f"{part}_images"] = random.integers(256, size=(size, SIDE, SIDE), dtype=np.uint8)
            arrays[f"{part}_labels"] = np.arange(size) % 2
            arrays[f"{part}_patient_id"] = np.array([f"{part}{number // 2}" for number in range(size)])
    if has_validation:
        arrays["val_images"][1] = arrays["val_images"][0]
    np.savez(path, **arrays)
    return str(path)


class SmallBackbone(nn.Module):
    """Stands in for the ResNet of the private classifier."""

    def __init__(self):
        super().__init__()
        self.stages = nn.ModuleList()

    def read(self, name):
        return name

    def forward(self, images):
        return images.flatten(1).repeat(1, private_classifier.FEATURES)[:, : private_classifier.FEATURES]


@dataclass
class Seen:
    """What the relay has got from one site.

    Attributes:
        connections: how often it has connected.
        names: the kinds in the headers of its stream entries.
        marks: its finish marks, each with its time to live in seconds.
    """

    connections: int = 0
    names: set[str] = field(default_factory=set)
    hellos: list[dict] = field(default_factory=list)
    leases: list = field(default_factory=list)
    statuses: list[dict] = field(default_factory=list)
    reports: list[dict] = field(default_factory=list)
    marks: list[tuple[bytes, float]] = field(default_factory=list)


class _Greeted(BaseException):
    """Ends a worker whose hello the relay has got."""


class _TappedBus(MemoryBus):
    def __init__(self, relay, worker, peers, incarnation, **_):
        super().__init__(relay.hub, worker, peers, incarnation)
        self._relay, self._seen = relay, relay.seen[worker]
        self._seen.connections += 1

    def _tapped(self, entries):
        entries = [(bytes(header), bytes(payload)) for header, payload in entries]
        self._seen.names |= {decode_header(header).k for header, _ in entries}
        return entries

    def publish(self, entries):
        super().publish(self._tapped(entries))

    def send(self, peer, entries):
        super().send(peer, self._tapped(entries))

    def put_state(self, fields):
        if "hello" in fields:
            self._seen.hellos.append(msgpack.unpackb(fields["hello"], strict_map_key=False))
            if self._relay.ends_at_hello:
                raise _Greeted
        super().put_state(fields)

    def acquire_lease(self, lease, ttl_s, may_replace):
        self._seen.leases.append(lease)
        return super().acquire_lease(lease, ttl_s, may_replace)

    def set_status(self, status):
        self._seen.statuses.append(json.loads(status))

    def put_report(self, report, seconds, may_replace=True):
        self._seen.reports.append(json.loads(report))

    def put_finish_mark(self, note, seconds):
        if note:
            self._seen.marks.append((note, seconds))
        super().put_finish_mark(note, seconds)

    def latest_incarnation(self, peer):
        """As at a Redis, the incarnation that has posted last, also after its lease."""
        return next((name for worker, name, _ in reversed(list(self._hub.boards)) if worker == peer), "")


class Relay:
    """Runs the sites of one experiment after another.

    Attributes:
        seen, logs, signals: by site, of the newest start.
    """

    def __init__(self, root, patch):
        self.root, self.ledger = root, root / "ledger"
        self._begin(ends_at_hello=False)
        patch.setenv("DEGAN_LEDGER", str(self.ledger))
        patch.setenv("DEGAN_CACHE", str(root / "cache"))
        patch.setattr(connect, "RedisBus", functools.partial(_TappedBus, self))
        # It would ask git, and the relay's address.
        patch.setattr(describe, "environment_json", lambda *_: "{}")

        # These only save time.
        patch.setitem(ROUNDS, "classifier", STEPS)
        patch.setattr(private_classifier, "Backbone", SmallBackbone)
        patch.setattr(msgspec.structs, "fields", _FIELDS)
        patch.setattr(os, "fsync", lambda handle: None)

    def _begin(self, ends_at_hello: bool) -> None:
        self.hub, self.ends_at_hello = still_hub(), ends_at_hello
        self.seen: dict[int, Seen] = defaultdict(Seen)
        self.signals: dict[int, Signals] = defaultdict(Signals)
        self.logs: dict[int, io.StringIO] = {}

    def settings(self, values: dict, has_validation: bool = False):
        """The settings of these values, with a file of data for each seat. Raises SettingsError."""
        sites = range(len(values["peers"]["seats"]) if "seats" in values["peers"] else len(values["peers"]))
        roots = [write_data(self.root / f"{site}.npz", site, has_validation) for site in sites]
        return degan.settings.build(values | {"data": values["data"] | {"root": roots}})

    def home(self, settings, site: int):
        return self.root / settings.name / SEATS[site] / f"w{site}"

    def recorded(self, settings, site: int) -> set[str]:
        """The kinds in a site's own record of what it has sent."""
        file = self.home(settings, site) / "sent.jsonl"
        return {line["kind"] for line in read_lines(file)} if file.exists() else set()

    def run(self, settings, *options, **inherited) -> list[int]:
        """Run all sites at an empty relay; returns their exit codes."""
        self._begin(ends_at_hello=False)
        sites = range(settings.places)
        try:
            return in_threads([functools.partial(self._work, settings, site, options, inherited) for site in sites])
        finally:
            self._end(sites)

    def start(self, settings, site: int, *options, **inherited) -> int | None:
        """Start one site at an empty relay, and end it at its hello; returns its exit code if it has sent none."""
        self._begin(ends_at_hello=True)

        def work():
            with contextlib.suppress(_Greeted):
                return self._work(settings, site, options, inherited)

        try:
            return in_threads([work])[0]
        finally:
            self._end([site])

    def _end(self, sites) -> None:
        for site in sites:
            self.signals[site].is_leaving = True
        # For the report of a failed test.
        print(*(log.getvalue() for log in self.logs.values()))

    def _work(self, settings, site, options, inherited) -> int:
        log = self.logs[site] = io.StringIO()
        origin = ProcessContext(signals=ThreadSignals(self.signals[site]), stream=log, settings=settings, **inherited)
        words = [str(site), "--config", "unread.yaml", "--out", str(self.home(settings, site).parent), *options]
        code = 1
        try:
            code = program.main(words, origin)
        finally:
            if code:
                # The others would wait for this site.
                for other in range(settings.places):
                    self.signals[other].is_leaving = True
        return code
