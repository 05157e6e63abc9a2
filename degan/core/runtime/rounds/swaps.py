"""Swaps of a network: sent after a round, loaded on arrival, and copied to workers that join.

After its answer in a round with a swap each worker sends its network to the worker that the derangement names, and
waits for its incoming one. The wait is limited so that no worker misses a round. When the next round has begun, the
worker continues with its own network. The incoming one is loaded between two later rounds, if it comes before the
deadline. A worker that joins asks a live worker, drawn at random, for a copy of its network.

Invariants: a network is replaced only by one that is complete and finite. Each incoming network is either
loaded or counted as missed.

Source: the swap of Hardy, Le Merrer, Sericola, "MD-GAN", IPDPS 2019, algorithm 1. There each worker draws another
worker at random. Two may draw the same one, a case that the paper leaves open. A derangement loses no discriminator.
"""

import contextlib
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

import numpy as np

from degan.core.runtime.rounds.link import Link
from degan.core.runtime.rounds.peer_fields import read_counters
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.optional import optional_settings
from degan.training.learner.protocol import Learner
from degan.training.optim import names
from degan.utils.seeds import spawn_seed
from peers.errors import MessageError, StalledError
from peers.types import PeerMessage

# The message kinds of a joiner's request (a small map) and of a network.
WANT = "want_network"
SWAP = "swap"

_SEED_SALT = 0x5A1D  # keeps this stream of random numbers apart from others drawn from the same seed


def derangement(seed: int, round: int, workers: Collection[int]) -> dict[int, int]:
    """Map each worker to the worker that gets its network; empty if there are fewer than two workers.

    Permutations are drawn until one has no fixed point, so each derangement is equally likely. The result does not
    depend on the order of `workers`, so every worker computes the same by itself.

    Args:
        seed: the experiment's seed, >= 0.
        round: the round's number, >= 0.
        workers: the workers' numbers, each once, in any order.

    Raises:
        ValueError: a worker is listed twice.
    """
    senders = np.array(sorted(workers), dtype=np.int64)
    if np.unique(senders).size < senders.size:
        raise ValueError(f"a worker is listed twice in {sorted(workers)}")
    if senders.size < 2:
        return {}
    random = np.random.default_rng(np.random.SeedSequence([seed, round, _SEED_SALT]))
    while True:
        receivers = random.permutation(senders)
        if not (receivers == senders).any():
            return {int(giver): int(receiver) for giver, receiver in zip(senders, receivers, strict=True)}


class IncomingSwap(NamedTuple):
    """The incoming network: its sender and the sender's incarnation, its round, and the limits of the wait.

    Attributes:
        until_s: the end of the wait (seconds, monotonic).
        grace_s: the longest wait after the next round has begun.
    """

    sender: int
    incarnation: str | None
    round: int
    until_s: float
    grace_s: float


class Swaps:
    """One worker's side of the swaps; main thread only.

    Args:
        network: the name of the network that is swapped; "" if there is none. Also an attribute.

    Attributes:
        done, missed: how many networks have arrived by a swap, and how many expected ones have not.
        givers: how many networks have arrived from each worker.
    """

    def __init__(self, link: Link, learner: Learner, network: str):
        self._seed, self._learner, self.network = link.settings.seed, learner, network
        self._rounds, self._messages, self._roster = link.rounds, link.rounds.messages, link.rounds.roster
        self._me, self._predicted, self._log = link.me, link.predicted, link.log
        self._lease_s = link.settings.bus.lease_s
        self._names = vector_names(learner, link.settings, network)
        self._bytes = 4 * size(learner, link.settings, network)
        self._incoming: IncomingSwap | None = None
        self.done = self.missed = 0
        self.givers = Counter[int]()

    # --- a swap -------------------------------------------------------------------------------

    def begin(self, round: int, workers: Collection[int], deadline_s: float, incarnations: Mapping[int, str]) -> None:
        """Send this worker's network after its part in a round, and note the sender of the incoming one.

        Args:
            incarnations: each worker's incarnation when the round was announced; a later incarnation does not know the
                round.
        """
        if self._incoming is not None:
            self._give_up(self._incoming)
        receivers = derangement(self._seed, round, workers)
        (sender,) = (giver for giver, receiver in receivers.items() if receiver == self._me)
        self._send(receivers[self._me], round, {})
        until_s = time.monotonic() + deadline_s
        grace_s = min(deadline_s / 2, self._lease_s)
        self._incoming = IncomingSwap(sender, incarnations.get(sender), round, until_s, grace_s)

    def wait(self, step: int, may_wait: Callable[[int], bool] = lambda sender: True) -> None:
        """Wait for the incoming network, but not so long that this worker misses the round after `step`.

        Args:
            may_wait: whether the leader waits for this sender; all the others wait for the leader.
        """
        incoming = self._incoming
        if incoming is None:
            return

        def is_late() -> bool:
            newest = self._rounds.newest()
            if newest is None or newest[1].round <= step:
                return self._rounds.leader() == self._me and not may_wait(incoming.sender)
            waited_s = time.monotonic() - newest[1].at_s
            return newest[1].round > step + 1 or waited_s > incoming.grace_s

        # `take` logs a network that has not arrived by the deadline.
        unsent = self._roster.awaiting(lambda: [] if self._get_arrived(incoming) else [incoming.sender])
        with contextlib.suppress(StalledError), unsent:
            self._roster.until(
                lambda: self._get_arrived(incoming) or self._is_lost(incoming) or is_late(),
                lambda: f"the {self.network} of worker {incoming.sender}",
                max(0.0, incoming.until_s - time.monotonic()),
            )
        self.take()

    def take(self) -> None:
        """Between two rounds: load the incoming network if it has arrived, or give it up if it is lost or late."""
        incoming = self._incoming
        if incoming is None:
            return
        received = self._get_arrived(incoming)
        if received is None:
            if self._is_lost(incoming) or time.monotonic() >= incoming.until_s:
                self._give_up(incoming)
            return
        try:
            self._load(received)
        except MessageError as error:
            self._log(f"{error}")
            self._give_up(incoming)
            return
        self.done += 1
        self.givers[received.sender] += 1
        self._end(incoming)

    def _get_arrived(self, incoming: IncomingSwap) -> PeerMessage | None:
        return self._messages.get(SWAP, incoming.sender, incoming.round)

    def _is_lost(self, incoming: IncomingSwap) -> bool:
        """Whether the sender is gone. A message that it sent before its goodbye may still come."""
        # In the first round no incarnation of the sender may be known yet.
        incarnation = self._roster.peers[incoming.sender].incarnation
        return incoming.sender not in self._roster.live_or_finished(incoming.round) or incoming.incarnation not in (
            None,
            incarnation,
        )

    def _give_up(self, incoming: IncomingSwap) -> None:
        self.missed += 1
        what = f"the {self.network} of worker {incoming.sender}"
        self._log(f"round {incoming.round}: {what} has not arrived; this worker keeps its own")
        self._end(incoming)

    def _end(self, incoming: IncomingSwap) -> None:
        self._messages.close_round(SWAP, incoming.round)
        self._incoming = None

    # --- joining ------------------------------------------------------------------------------

    def ask(self, round: int, patience_s: float, but: Collection[int | None]) -> None:
        """Join at a round: begin with the network of a live worker, or with this worker's if none comes.

        Args:
            patience_s: the timeout.
            but: workers that do not train.
        """
        random = np.random.default_rng(spawn_seed(self._seed, "join", self._me, round))
        until_s = time.monotonic() + patience_s
        asked = set(but)
        while time.monotonic() < until_s:
            givers = sorted(set(self._roster.members()) - asked)
            if not givers:
                break
            giver = int(random.choice(givers))
            asked.add(giver)
            try:
                if self._ask(giver, round, int(random.integers(2**48)), until_s):
                    self._log(f"begins with the {self.network} of worker {giver}")
                    return
            except (StalledError, MessageError) as error:
                self._log(f"{error}")
        self._log(f"nobody has given its {self.network}; continuing with the one that this worker has")

    def _ask(self, giver: int, round: int, token: int, until_s: float) -> bool:
        def reply() -> PeerMessage | None:
            received = self._messages.get(SWAP, giver)
            return received if received is not None and received.extras.get("token") == token else None

        incarnation = self._roster.peers[giver].incarnation
        self._rounds.session.send(giver, WANT, round, {"token": token})
        self._roster.until(
            # A new incarnation of the giver never reads this request.
            lambda: reply() or not self._roster.is_alive(giver, incarnation),
            lambda: f"the {self.network} of worker {giver}",
            max(0.0, until_s - time.monotonic()),
        )
        received = reply()
        if received is not None:
            self._load(received)
            self._messages.close_round(SWAP, received.round)
        return received is not None

    def give(self, step: int) -> None:
        """Before a step: send the network, as the previous step left it, to the workers that have asked."""
        for sender in self._messages.messages_by_sender(WANT):
            received = self._messages.take_newest(WANT, sender)
            token = received.fields.get("token") if received else None
            if isinstance(token, int) and 0 <= token < 2**48:
                self._send(sender, step - 1, {"token": float(token)})

    def stats(self) -> dict[str, Any]:
        """The keys and values for stats.jsonl."""
        givers = {str(worker): count for worker, count in sorted(self.givers.items())}
        return {"swaps": self.done, "swaps_missed": self.missed, "swapped_from": givers} if self.network else {}

    def to_plain(self) -> dict[str, Any]:
        """The values for a checkpoint."""
        return {"swaps": self.done, "swaps_missed": self.missed} if self.network else {}

    def load_plain(self, values: Mapping[str, Any]) -> None:
        self.done, self.missed = int(values.get("swaps", 0)), int(values.get("swaps_missed", 0))

    # --- both ---------------------------------------------------------------------------------

    def _send(self, peer: int, round: int, extras: dict[str, float]) -> None:
        vectors, counts = self._learner.state(self._names)
        count_extras = {name: float(count) for name, count in counts.items()}
        self._rounds.session.send(peer, SWAP, round, names.concatenate(vectors), count_extras | extras)
        self._predicted.add(sent_bytes=self._bytes)

    def _load(self, message: PeerMessage) -> None:
        self._predicted.add(received_bytes=self._bytes)
        what = f"the {self.network} after round {message.round}"
        counts = read_counters(message.extras, self._learner.state(self._names)[1], what)
        if not np.isfinite(message.values).all():
            raise MessageError("malformed", f"{what} cannot be used")
        self._learner.load(names.split(message.values, self._learner.sizes, self._names), counts)


def vector_names(learner: Learner, settings: Experiment, network: str) -> list[str]:
    """The vectors of a swapped network; Adam's moments are among them unless `swap_optimiser` is false."""
    return names.network_vectors(learner.sizes, network, optional_settings(settings.mode).swap_optimiser)


def size(learner: Learner, settings: Experiment, network: str) -> int:
    """Number of values of a network on the wire."""
    return names.size_of(learner.sizes, vector_names(learner, settings, network))
