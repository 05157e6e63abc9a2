"""Follows the peers on one Redis server: reads and decodes their entries, and watches their leases.

Each server has its own thread, so a hanging server does not block the others. The thread pool decodes the large entries
of a reply, one job per sender, while the next reply arrives in the socket. Small entries are faster to decode than to
hand over, so the reader decodes them itself. An iteration ends only when its entries are in the mailbox. This preserves
each sender's order, and a peer is never dropped before its last messages are delivered.
"""

import math
import threading
import time
from collections.abc import Callable, Mapping, Sequence

from peers.bus.busy import busy_since
from peers.bus.interface import Bus
from peers.bus.outage import Outage
from peers.errors import BusError, MessageError, NodeEndedError, PeersError
from peers.membership.lease import heartbeat_s
from peers.membership.roster import failed
from peers.membership.state import DEPARTURES, Poll
from peers.session.mailbox import Mailbox
from peers.types import MIN_TRANSFER_BYTES, Lease, StreamEntry
from peers.vectors.pool import POOL
from peers.wire.assembler import Decoder
from peers.wire.header import is_chunk

MAX_DRAIN_READS = 64
# With more servers than this, leases are polled less often, so that polling cannot saturate a small machine.
MAX_FULL_RATE_SERVERS = 8
# The shortest interval between two polls. A poll holds entries up for a round trip, so it is shorter without any.
MIN_POLL_S, MIN_IDLE_POLL_S = 1.0, 0.5
# The pause after a failure.
RETRY_DELAY_S = 0.2


class ServerReader:
    """Follows the peers on one server, incarnation by incarnation.

    A peer is dropped when its lease is gone, or when its server has ended or has not responded for a lease duration.
    A new incarnation is followed from its start, after the remaining entries of the old one have been read.

    A subclass overrides `_read` and `_follow` to read something other than outboxes, and `_read_leases` to choose which
    leases are polled.

    Args:
        bus, server: the bus, and the number of the server to read.
        decoder: assembles entries into messages.
        mailbox: receives the messages; its roster is updated from the leases.
        known: incarnations that are followed already (peer -> incarnation).

    Attributes:
        poll_s, idle_poll_s: the interval between polls of the leases, and that while nothing arrives.
        last_answer: when the server last answered, or its thread began, on the monotonic clock.
    """

    def __init__(
        self,
        bus: Bus,
        server: int,
        decoder: Decoder,
        mailbox: Mailbox,
        lease_s: float,
        known: Mapping[int, str],
        log: Callable[[str], None],
    ):
        self._bus = bus
        self._server = server
        self._decoder = decoder
        self._mailbox = mailbox
        self._roster = mailbox.roster
        self._lease_s = lease_s
        for peer in known.keys() & bus.servers[server]:
            self._roster.peers[peer].followed = known[peer]
        self._processes: dict[int, tuple[str, int, str]] = {}
        # By stream: the latest entry that was reread.
        self._reread: dict[tuple[int, bool], tuple[str, int]] = {}
        affordable_s = (len(bus.servers) - len(bus.unlocated_peers)) / MAX_FULL_RATE_SERVERS
        self.poll_s = min(max(MIN_POLL_S, affordable_s), lease_s / 4)
        self.idle_poll_s = min(max(MIN_IDLE_POLL_S, affordable_s), lease_s / 4)
        self._next_poll = self._next_idle_poll = self._grace_until = 0.0
        self.last_answer = time.monotonic()
        # The shortest poll of the leases, and the estimated time at which the latest reply's entries were sent.
        self._round_trip_s = math.inf
        self._sent_at = 0.0
        self._log = log
        names = ", ".join(map(str, bus.servers[server]))
        self._outage = Outage(f"the Redis of workers {names}", log, lambda: time.monotonic())
        self._is_stopped = False

    @property
    def is_vacant(self) -> bool:
        """Whether nothing depends on this reader yet, because its server has no address."""
        return self._bus.servers[self._server][0] in self._bus.unlocated_peers

    def serve(self, timeout_s: float) -> bool:
        """Run one iteration: poll the leases if that is due, and then read.

        Args:
            timeout_s: how long to wait for something to read.

        Returns:
            False if the server does not respond; the next iteration should wait for `RETRY_DELAY_S`.

        Raises:
            PeersError: this worker cannot continue.
        """
        try:
            if (polled_at := time.monotonic()) >= self._next_poll:
                known = self._roster.incarnations()
                if leases := self._read_leases():
                    self._round_trip_s = min(self._round_trip_s, time.monotonic() - polled_at)
                if self._outage.is_on:
                    # Redis may have lost its leases, so give the heartbeats time to rewrite them.
                    self._grace_until = time.monotonic() + heartbeat_s(self._lease_s) + 1.0
                self._watch(leases, known)
                self._next_poll = time.monotonic() + self.poll_s
                self._next_idle_poll = time.monotonic() + self.idle_poll_s
            if not self._read(timeout_s):
                self._next_poll = min(self._next_poll, self._next_idle_poll)
            self.last_answer = time.monotonic()
            # End the outage only after both the poll and the read have succeeded: they use separate connections, each
            # of which fails once after an outage.
            self._outage.record_success()
            return True
        except BusError as error:
            if not self._is_stopped:
                self._outage.fails(f"{error}; trying again")
                self._next_poll = 0.0
                if isinstance(error, NodeEndedError):
                    for peer in self._bus.servers[self._server]:
                        self._drop(peer, "its Redis has ended")
                self._drop_unreachable()
                self._roster.note_silent(self._bus.servers[self._server])
            return False
        except PeersError:
            raise
        except Exception as error:
            raise failed(error, f"reading server {self._server}") from error

    def _drop_unreachable(self) -> None:
        """Drop all of the server's peers if it has been failing for a lease duration."""
        if self._outage.is_on and time.monotonic() - self.last_answer > self._lease_s:
            for peer in self._bus.servers[self._server]:
                self._drop(peer, f"its Redis has not answered for {self._lease_s:g} s")

    def stop(self) -> None:
        """Interrupt the thread that is in `serve`. Later failures are not reported as outages."""
        self._is_stopped = True
        self._bus.disconnect(self._server)

    # --- reading ------------------------------------------------------------------------------

    def _read_leases(self) -> Mapping[int, Lease | None]:
        """Return the leases of the peers on the server. Raises BusError."""
        return self._bus.get_leases(self._server)

    def _follow(self, peer: int, incarnation: str) -> None:
        """From now on read this incarnation of a peer, from its beginning."""
        self._bus.follow(peer, incarnation)

    def _read(self, timeout_s: float) -> bool:
        """Read the available entries, waiting if necessary, and return whether there were any. Raises BusError."""
        entries = self._bus.receive(self._server, timeout_s)
        self._sent_at = busy_since() - self._round_trip_s
        if POOL.size > 1 and any(map(is_chunk, entries)):
            by_sender: dict[int, list[StreamEntry]] = {}
            for entry in entries:
                by_sender.setdefault(entry.sender, []).append(entry)
            POOL.map(self._decode_entries, list(by_sender.values()))
        else:
            self._decode_entries(entries)
        return bool(entries)

    def _decode_entries(self, entries: Sequence[StreamEntry]) -> None:
        """Decode entries in order. Threads may call this concurrently for different senders."""
        rewound: set[tuple[int, bool]] = set()
        for entry in entries:
            stream = entry.sender, entry.is_direct
            self._roster.sent_at.setdefault(entry.sender, self._sent_at)
            if len(entry.payload) >= MIN_TRANSFER_BYTES:
                self._roster.note_transfer(entry.sender)
            if stream not in rewound and not self._decode_entry(entry):
                # Reread the stream from the corrupted entry, or its round would be missing forever.
                self._mailbox.count("damaged")
                self._reread[stream] = entry.incarnation, entry.sequence
                self._bus.rewind(entry)
                rewound.add(stream)

    def _decode_entry(self, entry: StreamEntry) -> bool:
        """Decode an entry. Returns False if it was corrupted in transit and should be reread."""
        try:
            received = self._decoder.feed(entry)
        except MessageError as error:
            if error.is_damage and self._reread.get((entry.sender, entry.is_direct)) != (
                entry.incarnation,
                entry.sequence,
            ):
                return False
            self._mailbox.refuse(entry.sender, entry.incarnation, error)
        else:
            if received is None:
                return True
            self._mailbox.feed(received)
        self._roster.sent_at.pop(entry.sender, None)
        return True

    # --- membership ---------------------------------------------------------------------------

    def _watch(self, leases: Mapping[int, Lease | None], known: Mapping[int, str]) -> None:
        """Update the roster from a poll of the leases.

        Args:
            known: the peers' incarnations before the poll. A missing lease says nothing about one admitted since.
        """
        self._roster.note_leases(leases)
        self._roster.judge(leases)
        for peer, lease in leases.items():
            poll = self._roster.peers[peer].interpret(lease, lease is not None and self._roster.is_apart(lease))
            if poll is Poll.NOTHING or (poll is Poll.EXPIRED and time.monotonic() < self._grace_until):
                continue
            if lease is None or poll in DEPARTURES:
                self._drain()
                self._drop(peer, str(poll.value), known.get(peer, ""))
            else:
                self._note_present(peer, lease, poll)

    def _note_present(self, peer: int, lease: Lease, poll: Poll) -> None:
        is_same_process = self._processes.get(peer) == (lease.host, lease.pid, lease.birth)
        self._processes[peer] = lease.host, lease.pid, lease.birth
        if poll is Poll.RENEWED:
            self._roster.back(peer, lease.incarnation)
            self._note_unheard(peer, lease)
            return

        if poll is Poll.REPLACED:
            how = "has reconnected" if is_same_process else "was restarted"
            self._log(f"worker {peer} {how} on {lease.host.split('/', 1)[0]}")
            self._drain()
            self._mailbox.restarted(peer, lease.incarnation)
        self._roster.peers[peer].followed = lease.incarnation
        self._follow(peer, lease.incarnation)

    def _note_unheard(self, peer: int, lease: Lease) -> None:
        """Count a returning peer that contributes only to others as back, once it has finished a step."""
        # In a mode with rounds, a lease shows a step from its beginning.
        has_finished_step = lease.is_training and lease.step > lease.since + 1
        with self._roster.lock:
            if has_finished_step and self._roster.is_returning(peer) and not self._mailbox.hears(peer):
                self._roster.note_contribution(peer, self._roster.peers[peer].since + 1)

    def _drain(self) -> None:
        """Drain the available entries, so that all workers get the same final messages from a departed peer."""
        for _ in range(MAX_DRAIN_READS):
            if not self._read(0.01):
                break

    def _drop(self, peer: int, reason: str, incarnation: str | None = None) -> None:
        """Drop a peer, after all of its entries have been read."""
        self._roster.drop(peer, reason, incarnation)


class ReaderThreads:
    """One worker's reader threads, one per server.

    Args:
        readers: one for each server.
        fail: called with an error that ends a thread.
        is_vacant: whether a server has no address yet. It gets its thread when it has one.
    """

    def __init__(
        self,
        readers: Sequence[ServerReader],
        fail: Callable[[PeersError], None],
        is_vacant: Callable[[int], bool] = lambda server: False,
    ):
        self._readers = readers
        self._fail = fail
        self._is_vacant = is_vacant
        self._closing = threading.Event()
        self._threads: dict[int, threading.Thread] = {}
        if self._start_located():
            threading.Thread(target=self._await_vacant, name="degan-vacancies", daemon=True).start()

    def _start_located(self) -> bool:
        """Returns whether a server is still vacant."""
        for server, reader in enumerate(self._readers):
            if server not in self._threads and not self._is_vacant(server):
                thread = threading.Thread(target=self._run, args=(reader,), name=f"degan-reader-{server}", daemon=True)
                thread.start()
                self._threads[server] = thread
        return len(self._threads) < len(self._readers)

    def _await_vacant(self) -> None:
        while not self._closing.wait(RETRY_DELAY_S) and self._start_located():
            pass

    def _run(self, reader: ServerReader) -> None:
        reader.last_answer = time.monotonic()
        try:
            while not self._closing.is_set():
                # Shorter timeouts cost extra requests; with 64 workers on one machine, half of its CPU time.
                if not reader.serve(reader.idle_poll_s):
                    self._closing.wait(RETRY_DELAY_S)
        except Exception as error:  # Pass it to the main thread, which raises it.
            if not self._closing.is_set():
                self._fail(failed(error, "reading"))

    def close(self, timeout_s: float = 5.0) -> None:
        """Stop the threads, waiting up to `timeout_s` for each."""
        self._closing.set()
        for reader in self._readers:
            reader.stop()
        for thread in list(self._threads.values()):
            thread.join(timeout_s)
