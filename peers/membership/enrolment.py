"""How a worker that was not planned gets its number and the others' addresses; see `peers.membership.directory`."""

import contextlib
import itertools
import os
import time
from collections.abc import Callable
from typing import NamedTuple

import msgspec

from peers.bus.parallel import ask_all
from peers.bus.redis.tls import Access
from peers.bus.redis.url import RedisUrl
from peers.bus.redis.visitor import Visitor
from peers.bus.traffic import LISTING_FIELD
from peers.errors import AbsentError, BusError, SetupError, UnreachableError
from peers.membership.directory import Directory, Listing, Newcomer
from peers.membership.processes import is_dead
from peers.types import decode_record
from peers.wording import Wording, names, term, using

POLL_S, LOG_AT_POLL = 0.2, 10


class Contact(NamedTuple):
    """How a newcomer reaches a run.

    Attributes:
        member: the URL of any member's Redis. Its login is used at all nodes.
        own: the URL of this worker's Redis; None to publish on the member's.
        timeout_s: how long to wait for a member, and then for all members to read this worker's claim.
    """

    run: str
    member: str
    own: str | None
    access: Access | None
    run_key: bytes | None
    timeout_s: float


def enrol(
    contact: Contact, log: Callable[[str], None], worker: int | None = None, saved: Listing | None = None
) -> tuple[int, Directory]:
    """Return this worker's number and the run's directory.

    Args:
        worker: the number of a newcomer that returns; None to take a new one.
        saved: its listing from then, with which it can resume a run whose members have not started yet.

    Raises:
        SetupError: the secret is wrong, no member is there, the run has no room, or a member cannot reach this worker.
    """
    _check_own_node(contact)
    with contextlib.closing(Visitor(contact.run, contact.access, contact.run_key)) as visitor:
        if worker is not None and saved is not None and _has_node(saved, contact.member):
            with contextlib.suppress(AbsentError, UnreachableError):
                member, listing = _find_member(visitor, contact._replace(timeout_s=0.0), lambda line: None)
                if not any(listing.has_rival(one) for one in saved.newcomers if one.number == worker):
                    return _returned(worker, _directory_of(listing, contact.member, member))
            return _returned(worker, _directory_of(saved, contact.member))

        member, listing = _find_member(visitor, contact, log)
        directory = _directory_of(listing, contact.member, member)
        if worker is not None:
            return _returned(worker, directory)
        if contact.own is not None:
            visitor.connect(contact.own, contact.timeout_s, log)
        # The member may be a guest itself, and move.
        while (entry := directory.newcomers.get(member)) is not None and isinstance(entry.node, int):
            member = entry.node
        node = member if contact.own is None else RedisUrl.of(contact.own).place
        deadline = time.monotonic() + contact.timeout_s + listing.lease_s
        return _take_number(visitor, directory, Newcomer(0, os.urandom(8).hex(), node), deadline), directory


def find_node(contact: Contact, directory: Directory, guest: int, log: Callable[[str], None]) -> None:
    """Wait until a guest's Redis answers, or move the guest to that of a live member, whichever is possible first."""
    deadline = time.monotonic() + contact.timeout_s
    with contextlib.closing(Visitor(contact.run, contact.access, contact.run_key)) as visitor:
        while time.monotonic() < deadline:
            with contextlib.suppress(BusError):
                _listings_at(visitor, directory.url(guest))
                return
            listings = _read_listings(visitor, directory)
            directory.add(one for listing in listings.values() for one in listing.newcomers)
            if hosts := listings.keys() - set(directory.guests()):
                me = directory.newcomers[guest]
                directory.add([msgspec.structs.replace(me, node=min(hosts), moves=me.moves + 1)])
                log(f"this worker's Redis does not answer; moving to that of worker {min(hosts)}")
                return
            time.sleep(POLL_S)
    raise AbsentError(f"neither this worker's Redis nor any member has answered for {contact.timeout_s:g} s")


def _check_own_node(contact: Contact) -> None:
    if contact.own is None:
        return
    own, member = RedisUrl.of(contact.own), RedisUrl.of(contact.member)
    if (own.login, own.is_tls) != (member.login, member.is_tls):
        raise SetupError(f"the Redis at {own} must have the same password and scheme as the one at {member}")
    if own.is_local and not member.is_local:
        raise SetupError(f"the other workers cannot reach {own}; name this worker's Redis by its host's address")


def _has_node(listing: Listing, url: str) -> bool:
    """Whether a saved listing still holds: a launcher resumes a run on new ports."""
    return RedisUrl.of(url).place in (*listing.planned, *(one.node for one in listing.newcomers))


def _returned(worker: int, directory: Directory) -> tuple[int, Directory]:
    if worker not in directory.newcomers:
        raise SetupError(f"no worker {worker} has joined this run; leave out the number to get a new one")
    return worker, directory


def _listings_at(visitor: Visitor, url: str) -> dict[int, Listing | None]:
    """Of each live worker on a node, its listing if it has one. Raises BusError, SetupError."""
    found = visitor.members(url, LISTING_FIELD)
    return {lease.worker: decode_record(value, Listing) for lease, value in found if not is_dead(lease)}


def _find_member(visitor: Visitor, contact: Contact, log: Callable[[str], None]) -> tuple[int, Listing]:
    """Wait for a worker on the member's node, and return its number and listing."""
    deadline = time.monotonic() + contact.timeout_s
    with using(Wording({"urls": "the member's URL"}, {})):
        visitor.connect(contact.member, contact.timeout_s, log)
    where = f"of the run {contact.run!r} at {RedisUrl.of(contact.member)}"
    listings: dict[int, Listing | None] = {}
    for poll in itertools.count():
        with contextlib.suppress(BusError):
            listings = _listings_at(visitor, contact.member)
        if found := [(worker, listing) for worker, listing in listings.items() if listing is not None]:
            return found[0]
        if time.monotonic() >= deadline:
            break
        if poll == LOG_AT_POLL:
            log(f"waiting up to {contact.timeout_s:g} s for a worker {where} that takes new workers")
        time.sleep(POLL_S)
    if listings:
        raise SetupError(f"the workers {where} take no new ones; resume them with {term('max_workers')}")
    raise AbsentError(f"there is no worker {where}; the run has ended or not begun, or has another name or address")


def _directory_of(listing: Listing, member_url: str, member: int | None = None) -> Directory:
    """The member may know its own node by an address that holds only on its host."""
    url = RedisUrl.of(member_url)
    its_place = dict(enumerate(listing.planned)).get(-1 if member is None else member)
    planned = [url.far if place == its_place else url.at(place) for place in listing.planned]
    return Directory(planned, listing.seats, listing.newcomers)


def _take_number(visitor: Visitor, directory: Directory, me: Newcomer, deadline: float) -> int:
    """Claim a number, and wait until all live members list it and reach this worker's node."""
    claimed_at: str | None = None
    try:
        while True:
            listings = _read_listings(visitor, directory)
            directory.add(one for listing in listings.values() for one in listing.newcomers if one.token != me.token)
            if listings and (claimed_at is None or me.number in directory.newcomers):
                claimed_at = directory.url(min(listings))
                me = _claim(visitor, claimed_at, directory, me)

            ready = {worker for worker, one in listings.items() if me in one.newcomers and me.number in one.reached}
            if listings and ready == listings.keys():
                directory.add([me])
                return me.number
            if time.monotonic() >= deadline:
                raise _not_admitted(listings, me, listings.keys() - ready)
            time.sleep(POLL_S)
    finally:
        if claimed_at is not None:
            visitor.withdraw(claimed_at, me.number)


def _read_listings(visitor: Visitor, directory: Directory) -> dict[int, Listing]:
    def read(url: str) -> dict[int, Listing | None]:
        with contextlib.suppress(BusError):
            return _listings_at(visitor, url)
        return {}

    found = ask_all(read, dict.fromkeys(filter(None, directory.urls())))
    return {worker: one for some in found for worker, one in some.items() if one and directory.url(worker)}


def _claim(visitor: Visitor, url: str, directory: Directory, me: Newcomer) -> Newcomer:
    for number in directory.free():
        claim = msgspec.structs.replace(me, number=number)
        if visitor.claim(url, number, msgspec.msgpack.encode(claim)):
            return claim
    raise SetupError(
        f"the run has given out all its {directory.seats} worker numbers; let a worker return under its own number, or "
        f"resume the run with a larger {term('max_workers')}"
    )


def _not_admitted(listings: dict[int, Listing], me: Newcomer, missing: set[int]) -> AbsentError:
    if not listings:
        return AbsentError("the run has ended before this worker was admitted")
    if all(me in listings[worker].newcomers for worker in missing):
        return AbsentError(
            f"worker {names(missing)} cannot reach this worker's Redis; open its port and check its password, or name "
            "no Redis of its own, to publish on the member's"
        )
    return AbsentError(f"worker {names(missing)} has not read this worker's request; try again")
