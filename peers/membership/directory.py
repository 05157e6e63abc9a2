"""The addresses of a run that workers can join without having been planned.

    newcomer:  reads the members' listings -> claims the next number on the lowest member's node -> waits to be listed
    member:    reads the claims on its own node and its peers' listings -> follows the new node -> publishes its listing

A free number is a peer that has no lease, so a listed newcomer joins like a restarted worker, on every route.

A newcomer repeats its claim to each member that does not list it: one that has lost its disk, or any after a move.
It does not while a member trains with a rival, which the claim would replace at the rival's next absence.

Invariants: a number is never reused, and only the node of a worker without a Redis changes. A newcomer takes its number
only when all live members list it under that number. A member that was away may list a claim that lost, until the
number's holder repeats its own. No listing holds a password: a worker logs in at a new node as it does at the others.
"""

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Annotated

import msgspec
from msgspec.structs import replace

from peers.bus.interface import Bus
from peers.bus.parallel import ask_all
from peers.bus.redis.tls import Access
from peers.bus.redis.url import DatabaseAddress, RedisUrl
from peers.bus.traffic import LISTING_FIELD
from peers.errors import PeersError, SetupError
from peers.membership.lease import live_leases
from peers.types import MAX_SEATS, Count, Lease, Short, decode_record
from peers.wording import term

POLL_S = 0.5


class Newcomer(msgspec.Struct, frozen=True, omit_defaults=True):
    """A worker that was not planned.

    Attributes:
        token: tells two claims of one number apart.
        node: the address of its Redis, or the number of the worker on whose Redis it publishes.
        moves: how often it has changed to another worker's Redis.
        is_held: set only in a repeated claim, whose worker has taken the number.
    """

    number: Count
    token: Short
    node: DatabaseAddress | Count
    moves: Count = 0
    is_held: bool = False


class Listing(msgspec.Struct, frozen=True):
    """What a worker publishes and saves of its directory.

    Attributes:
        seats: how many numbers the run can give out.
        lease_s: how long the listing of a dead worker may still look alive.
        planned: the node of each planned worker.
        reached: the newcomers whose node has answered this worker.
    """

    seats: Annotated[int, msgspec.Meta(ge=1, le=MAX_SEATS)]
    lease_s: Annotated[float, msgspec.Meta(ge=0, le=1e6)]
    planned: Annotated[list[DatabaseAddress], msgspec.Meta(min_length=1, max_length=MAX_SEATS)]
    newcomers: Annotated[list[Newcomer], msgspec.Meta(max_length=MAX_SEATS)] = []
    reached: frozenset[Count] = frozenset()

    def has_rival(self, own: Newcomer) -> bool:
        """Whether it lists another machine's claim of a newcomer's number."""
        return any(one.number == own.number and one.token != own.token for one in self.newcomers)


class Directory:
    """Each worker's URL, as one worker knows them. No I/O; one thread at a time may add.

    Args:
        planned: the URLs of the planned workers.
        seats: how many numbers the run can give out.
    """

    def __init__(self, planned: Sequence[str], seats: int, newcomers: Iterable[Newcomer] = ()):
        self.planned, self.seats = list(planned), seats
        self.newcomers: dict[int, Newcomer] = {}
        self.add(newcomers)

    def add(self, newcomers: Iterable[Newcomer], absent: Sequence[int] = ()) -> list[int]:
        """Record those who are new, have moved, or hold the number of an `absent` claimant; return their numbers."""
        added = []
        for one in sorted(newcomers, key=lambda one: (isinstance(one.node, int), one.number)):
            if (known := self.newcomers.get(one.number)) is None:
                is_accepted = one.number in self.free()
            elif known.token == one.token:
                is_accepted = isinstance(known.node, int) and known.moves < one.moves
            else:
                has_guests = any(other.node == one.number for other in self.newcomers.values())
                is_accepted = one.is_held and one.number in absent and not has_guests
            if is_accepted and self._has_node(one):
                self.newcomers = self.newcomers | {one.number: replace(one, is_held=False)}
                added.append(one.number)
        return added

    def _has_node(self, one: Newcomer) -> bool:
        """A worker may name a guest only if that is an earlier one, so that there is no cycle."""
        if not isinstance(one.node, int):
            return not one.moves
        is_acyclic = one.node < one.number or (bool(one.moves) and one.node not in (one.number, *self.guests()))
        return is_acyclic and bool(self.url(one.node))

    def guests(self) -> list[int]:
        """The workers that publish on another's Redis."""
        return [number for number, one in self.newcomers.items() if isinstance(one.node, int)]

    def free(self) -> list[int]:
        """The numbers that no worker has, as far as this one knows."""
        return [number for number in range(len(self.planned), self.seats) if number not in self.newcomers]

    def url(self, worker: int) -> str:
        """The URL of a worker's Redis; empty for a free number."""
        if worker < len(self.planned):
            return self.planned[worker]
        if (newcomer := self.newcomers.get(worker)) is None:
            return ""
        if isinstance(newcomer.node, int):
            return self.url(newcomer.node)
        # With any TLS node in the run, no password is sent without TLS.
        return max(map(RedisUrl.of, self.planned), key=lambda url: url.is_tls).at(newcomer.node)

    def urls(self) -> list[str]:
        return [self.url(worker) for worker in range(self.seats)]

    def listing(self, lease_s: float, reached: Iterable[int] = ()) -> Listing:
        planned = [RedisUrl.of(url).place for url in self.planned]
        return Listing(self.seats, lease_s, planned, list(self.newcomers.values()), frozenset(reached))

    def check_secret(self, access: Access | None, has_run_key: bool) -> None:
        """Raise SetupError unless one secret opens all nodes, and is needed to join from another machine."""
        nodes = [RedisUrl.of(url) for url in self.planned]
        if len({node.login for node in nodes}) > 1:
            raise SetupError(
                f"{term('max_workers')}: a new worker gets one password, but the URLs in {term('urls')} have different "
                "ones; give all nodes the same"
            )
        has_secret = has_run_key or nodes[0].has_login or (access is not None and access.password is not None)
        if not has_secret and not all(node.is_local for node in nodes):
            raise SetupError(
                f"{term('max_workers')}: without a secret anybody could join; give every Redis a password "
                "(redis://:PASSWORD@host:6379)"
            )


class DirectoryKeeper:
    """Keeps a member's directory and its bus up to date, on a thread of its own.

    Args:
        save: called with the listing whenever a newcomer is added, before any peer can read it.
    """

    def __init__(
        self,
        bus: Bus,
        directory: Directory,
        lease_s: float,
        log: Callable[[str], None],
        save: Callable[[Listing], None] = lambda listing: None,
    ):
        self.directory = directory
        self._bus, self._lease_s, self._log, self._save = bus, lease_s, log, save
        self._reached: set[int] = set()
        self._located: dict[int, Newcomer] = {}
        self._published: Listing | None = None
        self._repeat_at, self._is_displaced = 0.0, False
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="degan-directory", daemon=True)

    def start(self) -> None:
        """Learn what the peers know, and then keep learning. Call it after the claim of this worker's number."""
        self._refresh()
        if self._is_displaced:
            raise SetupError(
                f"another machine also got the number {self._bus.worker} during a partition, and trains with it; "
                "join again as a new worker, without a number or a checkpoint"
            )
        self._thread.start()

    def close(self) -> None:
        self._closing.set()
        if self._thread.is_alive():
            self._thread.join(1.0)

    def _serve(self) -> None:
        while not self._closing.wait(POLL_S * max(1.0, (len(self._bus.servers) - len(self._bus.unlocated_peers)) / 8)):
            self._refresh()

    def _refresh(self) -> None:
        # The heartbeat reports a failure of this worker's node.
        with contextlib.suppress(PeersError):
            claims = self._bus.get_claims(range(len(self.directory.planned), self.directory.seats))
            listings = ask_all(self._read_listing, (leases := live_leases(self._bus)).values())
            listed = [(lease, listing) for lease, listing in zip(leases.values(), listings, strict=True) if listing]
            if own := self.directory.newcomers.get(self._bus.worker):
                self._repeat_claim(own, listed)
            claimed = [one for value in claims.values() if (one := decode_record(value, Newcomer))]
            absent = [number for number in claims if number not in (self._bus.worker, *leases)]
            # What a peer lists has priority: it may have been claimed at another node.
            self._add([one for _, listing in listed for one in listing.newcomers] + claimed, absent)
            self._probe()
            self._publish()

    def _read_listing(self, lease: Lease) -> Listing | None:
        with contextlib.suppress(PeersError):
            return decode_record(
                self._bus.get_state(lease.worker, lease.incarnation, [LISTING_FIELD]).get(LISTING_FIELD, b""), Listing
            )
        return None

    def _repeat_claim(self, own: Newcomer, listed: list[tuple[Lease, Listing]]) -> None:
        self._is_displaced = any(
            listing.has_rival(own) and lease.side and own.number in lease.side.members for lease, listing in listed
        )
        for lease, listing in listed:
            if own not in listing.newcomers and not self._is_displaced:
                with contextlib.suppress(PeersError):
                    self._bus.put_claim(lease.worker, msgspec.msgpack.encode(replace(own, is_held=True)))

    def _add(self, newcomers: list[Newcomer], absent: list[int]) -> None:
        if added := self.directory.add(newcomers, absent):
            self._save(self.directory.listing(self._lease_s))
        # The thread of the previous incarnation may have added one after this bus was opened.
        for number in self.directory.newcomers:
            if self._located.get(number) != (entry := self.directory.newcomers[number]):
                self._bus.set_peer_url(number, self.directory.url(number))
                self._located[number] = entry
        for number in added:
            what = "has moved" if self.directory.newcomers[number].moves else "is new"
            self._log(f"worker {number} {what}, and publishes at {RedisUrl.of(self.directory.url(number))}")

    def _probe(self) -> None:
        def probe(server: int) -> None:
            with contextlib.suppress(PeersError):
                self._reached.update(self._bus.get_leases(server))

        unreached = self.directory.newcomers.keys() - self._reached
        ask_all(probe, [server for server, peers in enumerate(self._bus.servers) if unreached.intersection(peers)])

    def _publish(self) -> None:
        listing = self.directory.listing(self._lease_s, self._reached)
        # A Redis that restarts may lose the field.
        if listing != self._published or time.monotonic() >= self._repeat_at:
            self._bus.put_state({LISTING_FIELD: msgspec.msgpack.encode(listing)})
            self._published, self._repeat_at = listing, time.monotonic() + self._lease_s
