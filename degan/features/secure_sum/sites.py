"""The live sites of a secure sum: their cards, and whether they are enough."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import msgspec

from degan.core.runtime.rounds.recovery import FETCH_ERRORS
from degan.features.secure_sum.identities import UntrustedError
from degan.features.secure_sum.masks import Card, Keyring, RefusedError
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import as_round_settings
from peers.membership.rendezvous import Rendezvous
from peers.membership.roster import Roster

CARD = "card"
# The field of a hello with a site's `SharedNoise.noise_identity`, and that of an announcement with those of all sites.
NOISE = "noise"


class SharedNoise(Protocol):
    """A site whose answers have only a part of the noise (`privacy.colluders`).

    Such an answer may be sent again only into the same sum: in other sums, the sites' noise would average out.
    So a site has one answer for each stage and list of all sites' identities. That list enters the masks, and the sum
    is over all sites with equal weights. If a site shows no identity, all draw new noise.
    """

    def noise_identity(self) -> str:
        """A random name that changes if the site loses its answers."""

    def share_with(self, identities: Sequence[str]) -> None:
        """Answer for a sum of these sites from now on; with none, never repeat an answer."""


def peer_info_of(keyring: Keyring) -> dict[str, Any]:
    """The card as a field of the hello (a worker's rendezvous message)."""
    return {CARD: msgspec.msgpack.encode(keyring.card)}


class Sites:
    """The cards in the hellos of one worker's peers. Only the main thread calls it, except for `are_too_few`.

    Attributes:
        noise: by worker, the `SharedNoise.noise_identity` in its newest hello, if it has one.
    """

    def __init__(
        self, settings: Experiment, keyring: Keyring, rendezvous: Rendezvous, roster: Roster, log: Callable[[str], None]
    ):
        self.keyring, self._rendezvous, self._roster, self._log = keyring, rendezvous, roster, log
        self._needed = keyring.least + (not as_round_settings(settings.mode).leader_trains)
        self._needs_all_listed = self._needed == settings.workers and bool(settings.privacy.identities)
        # By worker and incarnation; None for a card that is refused.
        self._cards: dict[tuple[int, str], Card | None] = {}
        self.noise: dict[int, object] = {}

    def cards(self, incarnations: Mapping[int, str]) -> dict[int, Card]:
        """The cards of these peers; omits cards that are refused or cannot be read now. Raises UsageError."""
        for worker, incarnation in incarnations.items():
            if (worker, incarnation) not in self._cards:
                self._read(worker, incarnation)
        self.keyring.log_fingerprint()
        return {worker: card for worker, one in incarnations.items() if (card := self._cards.get((worker, one)))}

    def _read(self, worker: int, incarnation: str) -> None:
        try:
            peer_info = self._rendezvous.peer_info(worker, incarnation)
        except FETCH_ERRORS:
            return
        if (packed := peer_info.get(CARD)) is None:
            return
        self.noise[worker] = peer_info.get(NOISE)
        try:
            card = msgspec.msgpack.decode(packed, type=Card)
            if card.seat != self.keyring.seats[worker]:
                raise RefusedError("its card (signed public keys) is for a different seat")
            self.keyring.verify(card)
            self._cards[worker, incarnation] = card
        except (RefusedError, UntrustedError, msgspec.MsgspecError, TypeError) as error:
            if isinstance(error, UntrustedError) and self._needs_all_listed:
                # The operator's own list rules out every sum.
                raise
            self._log(f"warning: this site takes part in no sum with worker {worker}: {error}")
            self._cards[worker, incarnation] = None

    def _members(self) -> dict[int, str]:
        with self._roster.lock:
            return {worker: self._roster.peers[worker].incarnation for worker in self._roster.members()}

    def are_enough(self) -> bool:
        """Whether a sum can be taken with the peers that take part."""
        return 1 + len(self.cards(self._members())) >= self._needed

    def are_too_few(self) -> bool:
        """The opposite of `are_enough`, from cached cards only; safe in any thread."""
        return 1 + sum(self._cards.get(one, True) is not None for one in self._members().items()) < self._needed
