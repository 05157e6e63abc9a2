"""The protocol of rounds whose answers are masked."""

import functools
from collections.abc import Callable
from pathlib import Path

from degan.algorithms import Algorithm, Received, Vectors
from degan.core.runtime.context import Context
from degan.core.runtime.driver import Driver
from degan.core.runtime.rehearsal import Rehearsal
from degan.core.runtime.rounds.member import RoundParts
from degan.core.runtime.rounds.protocol import RoundProtocol, Side
from degan.features.secure_sum import contract
from degan.features.secure_sum.aggregator import MASKED, SEED
from degan.features.secure_sum.before_training import MaskedSumOverSites
from degan.features.secure_sum.fixed_point import FixedPoint
from degan.features.secure_sum.identities import Identities
from degan.features.secure_sum.leader import SecureLeader
from degan.features.secure_sum.masks import BeforeMask, Keyring
from degan.features.secure_sum.member import ATTEMPT, SecureMember
from degan.features.secure_sum.sites import NOISE, SharedNoise, Sites, peer_info_of
from degan.features.secure_sum.vectors import SecureVectors, buffer_counters
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import as_round_settings
from degan.training.learner.codecs import build_codec
from degan.training.learner.protocol import Learner
from peers.codecs.base import Codec


class SecureProtocol(RoundProtocol):
    """A leader learns only the weighted mean of the answers.

    Args:
        before_mask: see `Keyring`; None for a protocol that only computes sizes, and creates no keys.
        noise: this site, if the sites share the noise of `privacy.epsilon`.
    """

    answer_kind = MASKED
    control_kinds = (ATTEMPT, SEED)
    # Each worker counts the sites, and pins their identities.
    follows_all = True
    _sites: Sites

    def __init__(
        self,
        settings: Experiment,
        algorithm: type[Algorithm],
        before_mask: BeforeMask | None,
        noise: SharedNoise | None = None,
    ):
        super().__init__(settings, algorithm)
        self._before_mask = before_mask
        self._noise = noise

    def encoding(self, learner: Learner, rehearsal: Rehearsal) -> FixedPoint:
        asked, counters = rehearsal.asked or rehearsal.given, len(buffer_counters(learner))
        return FixedPoint(self.settings.privacy, asked, rehearsal.answer, learner.sizes, counters)

    def answer_layout(self, learner: Learner, rehearsal: Rehearsal) -> tuple[int, Codec]:
        return self.encoding(learner, rehearsal).size, build_codec("raw")

    def create_keyring(self, worker: int, samples: int, run: Path | None, log: Callable[[str], None]) -> Keyring:
        """Create new keys for a worker with this many samples; see `Identities` and `Keyring`. Raises UsageError."""
        if self._before_mask is None:
            raise TypeError("a secure sum needs before_mask, which checks each sum against the site's record")
        identities = Identities(self.settings, worker, run)
        log(f"secure sum: this site's identity is {identities.own_fingerprint}")
        weight = max(1, samples) if as_round_settings(self.settings.mode).weighting == "size" else 1
        return Keyring(self.settings, worker, weight, identities, log, self._before_mask)

    def side(self, context: Context) -> Side:
        run = None if context.home is None else context.home.parent
        keyring = self.create_keyring(context.worker, context.peer_info["samples"], run, context.log)
        sum_of = functools.partial(MaskedSumOverSites, lambda: self._sites)
        roles = functools.partial(self._roles, keyring, context.learner)
        peer_info = peer_info_of(keyring)
        if not self.settings.has_epsilon:
            context.log("a secure sum hides each update, so a site whose training diverges cannot be left out")
        if self._noise is not None:
            peer_info[NOISE] = self._noise.noise_identity()
            keyring.least = self.settings.workers
        return Side(peer_info, sum_of, SecureVectors, roles)

    def _roles(self, keyring: Keyring, learner: Learner, parts: RoundParts) -> tuple[SecureMember, SecureLeader]:
        link = parts.link
        self._sites = Sites(self.settings, keyring, link.rendezvous, link.rounds.roster, link.log)
        if self._noise is not None:
            self._sites.noise[link.me] = self._noise.noise_identity()
        encoding = self.encoding(learner, link.rehearsal)
        member = SecureMember(keyring, encoding, parts, self._noise)
        return member, SecureLeader(self._sites, encoding, parts, member)

    def _rehearsed_answers(self, answer: Vectors) -> Received:
        return contract.MeansOnly.alone(self.settings, answer)

    def _check(self, driver: Driver, found: Rehearsal) -> None:
        posts_moments = found.leader_trains and found.asked is not None
        contract.check(driver.algorithm, driver.training.learner.sizes, found.given, posts_moments)
