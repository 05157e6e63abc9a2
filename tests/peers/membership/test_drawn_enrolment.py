"""A newcomer among scripted members, which list it, reach it or die at drawn times of a virtual clock."""

import math
import random
from types import SimpleNamespace

import msgspec
import pytest

from peers.errors import AbsentError
from peers.membership import enrolment
from peers.membership.directory import Directory, Newcomer
from peers.types import decode_record

URLS = [f"redis://node{worker}.invalid:1" for worker in range(3)]
LAST_POLL = 8


class Members:
    """Stands in for the `Visitor` and the clock; a poll takes a second. Rivals hold the first free numbers."""

    def __init__(self, draws):
        self.now, self.claims = 0, {}
        self.lists_at = [draws.randint(1, 3) for _ in URLS]
        self.reaches_at = [one + draws.choice([0, 1, 2, 3, math.inf]) for one in self.lists_at]
        self.dies_at = [draws.choice([2, 5, math.inf, math.inf]) for _ in URLS]
        self.free = len(URLS) + draws.randrange(3)

    def sleep(self, seconds):
        self.now += 1

    def monotonic(self):
        return self.now

    def members(self, url, field):
        worker = next(worker for worker in range(len(URLS)) if f"node{worker}" in url)
        directory = Directory(URLS, 6, self.claims.values() if self.now >= self.lists_at[worker] else ())
        listing = directory.listing(0.0, directory.newcomers if self.now >= self.reaches_at[worker] else ())
        return [(SimpleNamespace(worker=worker), msgspec.msgpack.encode(listing))]

    def claim(self, url, number, value):
        if number >= self.free:
            self.claims[url, number] = decode_record(value, Newcomer)
        return number >= self.free

    def withdraw(self, url, number):
        del self.claims[url, number]

    def connect(self, *arguments):
        pass

    close = connect

    def all_reach_it(self, now):
        live = [reaches_at for reaches_at, dies_at in zip(self.reaches_at, self.dies_at, strict=True) if now < dies_at]
        return max(live, default=math.inf) <= now


@pytest.mark.parametrize("seed", range(20))
def test_a_newcomer_is_admitted_as_soon_as_all_live_members_reach_it(seed, monkeypatch):
    members = Members(random.Random(seed))
    monkeypatch.setattr(enrolment, "time", members)
    monkeypatch.setattr(enrolment, "Visitor", lambda *arguments: members)
    monkeypatch.setattr(enrolment, "is_dead", lambda lease: members.now >= members.dies_at[lease.worker])
    contact = enrolment.Contact("run", URLS[seed % 3], None, None, None, LAST_POLL)

    due = next(filter(members.all_reach_it, range(LAST_POLL)), LAST_POLL)
    if due == LAST_POLL:
        with pytest.raises(AbsentError):
            enrolment.enrol(contact, print)
    else:
        number, directory = enrolment.enrol(contact, print)
        assert number == members.free and directory.url(number) == directory.url(seed % 3)
    assert members.now == due and not members.claims
