"""The threads that every communication pattern uses: one sender, and one reader per Redis server.

    session.publish("hello", 0, {...})          one XADD, which every peer reads
    session.send(leader, "result", 7, vector)   the direct stream for one peer
    session.read(incarnations)                  start the reader threads; messages go to the mailbox
    session.finish(...)                         say goodbye, and wait for the peers' goodbyes

Invariants: submitted jobs run in order, on one thread. The first failure of any thread ends every wait of the main
thread.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

import numpy as np

from peers import activity
from peers.bus.interface import Bus
from peers.bus.traffic import moved_bytes
from peers.errors import StalledError
from peers.membership.join import Handshake
from peers.membership.roster import failed, no_progress
from peers.options import Options
from peers.session.mailbox import Mailbox
from peers.session.reader import ReaderThreads, ServerReader
from peers.session.sender import Sender
from peers.types import Buffer, Slice
from peers.vectors.buffers import BufferPool
from peers.vectors.divergence import DivergenceWatch
from peers.vectors.update_filter import UpdateFilter
from peers.wire.assembler import Decoder
from peers.wire.encode import encode_fields, encode_vector
from peers.wire.layout import Layout
from peers.wording import names, term


class Session:
    """One worker's sender and reader threads, from hello to goodbye.

    Args:
        bus: this worker's bus; the caller closes it.
        mailbox: receives the peers' messages; the main thread waits on its roster.
        options: the timeouts.

    Attributes:
        divergence: leaves out the contributions of a worker whose training diverges.
        handshake: by which this worker joins, and helps others to.
    """

    def __init__(
        self,
        bus: Bus,
        layout: Layout,
        mailbox: Mailbox,
        options: Options,
        log: Callable[[str], None],
        buffers: BufferPool,
    ):
        self._bus = bus
        self._layout = layout
        self._options = options
        self._log = log
        self._mailbox = mailbox
        self._roster = mailbox.roster
        self._decoder = Decoder(layout, buffers)
        self._roster.moved_bytes = lambda: moved_bytes(bus)
        self._sender = Sender(lambda error: self._roster.fail(failed(error, "publishing")), lambda: bus.written_bytes)
        self.divergence = DivergenceWatch(log)
        self.handshake = Handshake(
            bus, layout.fingerprint, self._roster, self.divergence, options, log, self.submit, mailbox.unwanted
        )
        self._readers: ReaderThreads | None = None

    # --- start and end ------------------------------------------------------------------------

    def hello(self, round: int, is_joining: bool, is_replaying: bool = False) -> None:
        """Announce to all peers that this worker starts after this round."""
        self.publish("hello", round, {"is_joining": is_joining, "is_replaying": is_replaying})

    def ask_for_state(self, helper: int, unwanted: Collection[str] = ()) -> None:
        """Request a helper's state, without the vectors that `unwanted` names."""
        self.send(helper, "want", 0, {"unwanted": sorted(unwanted)} if unwanted else {})

    def read(self, incarnations: Mapping[int, str], make_reader: Callable[..., ServerReader] = ServerReader) -> None:
        """Start the reader threads. The bus must already follow these incarnations of the peers.

        Args:
            make_reader: called for each server followed, with the arguments of `ServerReader`.
        """
        readers = [
            make_reader(self._bus, server, self._decoder, self._mailbox, self._options.lease_s, incarnations, self._log)
            for server in range(len(self._bus.servers))
        ]
        self._readers = ReaderThreads(readers, self._roster.fail, lambda server: readers[server].is_vacant)

    def finish(
        self, round: int, unfinished: Callable[[], Collection[int]], is_bounded: bool = True, is_result: bool = False
    ) -> int:
        """Say goodbye after a round, and wait until the peers have finished as well.

        Args:
            unfinished: returns the peers that have not finished.
            is_bounded: whether the peers are at most a few rounds behind. The finish timeout then counts from the
                latest transfer. Otherwise it counts from now, since a peer that still trains also transfers.
            is_result: whether their remaining messages enter the model. They then get as long as in any round.

        Returns:
            How many peers had not finished at the timeout.
        """
        self.publish("goodbye", round, {})
        missing = 0
        limit_s = self._options.finish_timeout_s
        setting = term("finish_timeout_s")
        if is_bounded and is_result and self._options.stall_timeout_s > limit_s:
            limit_s = self._options.stall_timeout_s
            setting = term("stall_timeout_s")
        progress = self._roster.any_progress if is_bounded else no_progress
        try:
            self._roster.until(
                lambda: not unfinished(), lambda: f"workers {names(unfinished())} to finish", limit_s, progress
            )
        except StalledError as error:
            missing = len(unfinished())
            fix = f"if they are only slow, raise {setting}"
            activity.current().warn_too_slow(f"{error}; exiting without their remaining messages; {fix}", self._log)
        self._sender.drain(self._options.finish_timeout_s, self._log)
        return missing

    def leave(self, round: int) -> None:
        """Say goodbye after a round, in the middle of the run."""
        self.publish("goodbye", round, {})
        self._sender.drain(self._options.finish_timeout_s, self._log)

    def close(self) -> None:
        """Stop the reader threads and the sender thread. The caller closes the bus."""
        if self._readers is not None:
            self._readers.close()
        self._sender.close()
        self.handshake.close()

    # --- publishing ---------------------------------------------------------------------------

    def submit(self, job: Callable[[], None]) -> None:
        """Queue a job for the sender thread, after all jobs submitted before. Raises StalledError."""
        self._sender.submit(job, self._options.stall_timeout_s)

    def run(self, job: Callable[[], None]) -> bool:
        """Run a job on this thread if all submitted jobs are done, and return whether it ran."""
        return self._sender.run(job)

    def is_idle(self) -> bool:
        """Whether all submitted jobs have been done."""
        return self._sender.is_idle()

    def publish(
        self, kind: str, round: int, content: dict[str, Any] | np.ndarray, extras: dict[str, float] | None = None
    ) -> None:
        """Publish a message for every worker: a small dict, or a complete vector.

        Args:
            content: a dict or a vector. The sender thread reads a vector later, so pass a copy if it may change before
                `drain`.
            extras: scalars to send with a vector.
        """
        self.submit(lambda: self._bus.publish(self._encode(kind, round, content, extras)))

    def send(
        self,
        peer: int,
        kind: str,
        round: int,
        content: dict[str, Any] | np.ndarray,
        extras: dict[str, float] | None = None,
    ) -> None:
        """Send a message to one peer. See `publish` for the other arguments."""

        def write() -> None:
            self._bus.send(peer, self._encode(kind, round, content, extras))

        # The caller waits for the response next anyway, so write on this thread if possible.
        if not self.run(write):
            self.submit(write)

    def _encode(
        self, kind: str, round: int, content: dict[str, Any] | np.ndarray, extras: dict[str, float] | None
    ) -> Iterable[tuple[bytes, Buffer]]:
        if isinstance(content, dict):
            return encode_fields(self._layout, kind, round, content)
        return encode_vector(self._layout, kind, round, Slice(0, content.size), content, extras=extras)

    def drain(self) -> None:
        """Wait until every submitted job has been done.

        Raises:
            StalledError: nothing was written for the stall timeout.
            PeersError: the first failure of another thread.
        """
        limit_s = self._options.stall_timeout_s
        if not self._sender.drain(limit_s, self._log):
            raise StalledError(f"this worker's Redis has accepted none of the pending messages for {limit_s:g} s")
        self._roster.check()

    # --- counting -----------------------------------------------------------------------------

    def stats(self, screen: UpdateFilter, *dropped: Mapping[str, int]) -> dict[str, Any]:
        """Return the cumulative bytes, seconds, retries, unused messages and violations, and the number of live peers.

        Args:
            screen: the update filter.
            dropped: the caller's additional counts of unused messages, by reason.
        """
        return {
            "sent_bytes": self._bus.sent_bytes,
            "received_bytes": self._bus.received_bytes,
            "live_peers": len(self._roster.company(0).live),
            "dropped": total(
                *dropped, self.divergence.counts, self._mailbox.counts(), screen.counts, self._bus.rejection_counts()
            ),
            **screen.stats(),
            "retries": self._bus.retries,
            "wait_s": self._roster.wait_s,
        }


def total(*counts: Mapping[str, int]) -> dict[str, int]:
    """Sum several dicts of counts."""
    totals: Counter[str] = Counter()
    for one in counts:
        totals.update(one)
    return dict(totals)
