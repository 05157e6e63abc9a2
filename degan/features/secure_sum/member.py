"""A member's side of a secure round: train, answer each attempt, and reveal the mask seed of the last one."""

import msgspec
import numpy as np

from degan.algorithms import Vectors
from degan.core.runtime.rounds.member import Member, RoundParts
from degan.core.runtime.rounds.reminders import DECLINE
from degan.errors import UsageError
from degan.features.secure_sum.aggregator import MASKED, SEED
from degan.features.secure_sum.fixed_point import FixedPoint, RangeError, Update
from degan.features.secure_sum.masks import Attempt, Keyring, Masker, RefusedError, sha256
from degan.features.secure_sum.sites import NOISE, SharedNoise
from degan.features.secure_sum.vectors import SecureVectors
from degan.training.optim import names
from peers import activity, timesheet
from peers.rounds.rounds import term_of
from peers.types import PeerMessage

# The message kind of a leader's request for masked vectors or, with `is_open`, for seeds.
ATTEMPT = "attempt"
# A site without a usable update in this many consecutive rounds exits, so that it does not use up the run's rounds.
MAX_DECLINED = 3


class SecureMember(Member):
    """A member's side of a secure round; main thread only.

    Args:
        parts: with `SecureVectors`.

    Attributes:
        masker: holds this worker's update.
    """

    _shared: SecureVectors

    def __init__(self, keyring: Keyring, encoding: FixedPoint, parts: RoundParts, noise: SharedNoise | None):
        super().__init__(parts)
        self._keyring = keyring
        self._encoding = encoding
        self.masker = Masker(keyring, encoding)
        self._update: Update | None = None
        self._losses: dict[str, float] = {}
        self._declined = 0
        self._noise = noise
        self._identities: list[str] = []

    def share_noise(self, identities: list[object]) -> list[str]:
        """Before a round: adopt the identities of `SharedNoise` by worker, or none if one is unusable; returns them."""
        if self._noise is not None:
            valid = [one for one in identities if isinstance(one, str)]
            is_complete = len(valid) == len(identities) == len(self._keyring.seats)
            self._identities = valid if is_complete and valid[self._me] == self._noise.noise_identity() else []
            self._noise.share_with(self._identities)
        return self._identities

    def train(self, asked: Vectors) -> dict[str, float]:
        """Train, and give the update to `masker` unless it is out of range; returns the losses.

        Raises:
            UsageError: the updates of several rounds were out of range.
        """
        step = self._driver.algorithm.t
        rehearsal = self._link.rehearsal
        # A leader that announces different rounds to different sites must not get updates with different learning rates
        # into one sum.
        digest = self._shared.request_digest(self._driver.algorithm.lr_share)
        if self._identities:
            digest = sha256(digest, msgspec.json.encode(self._identities))
        # The answer of a custom algorithm may depend on more than that.
        if digest == self.masker.asked and not self._link.mode.is_own:
            self._log(f"round {step}: the model is unchanged, so this site reuses its update, which is in no sum yet")
            return self._losses

        self.masker.forget()
        answer, self._losses = self.answer(asked)
        try:
            vectors = names.split(answer, rehearsal.answer, rehearsal.answer)
            self._update = self._encoding.update(
                vectors, self._shared.asked_vectors(), self._shared.counted(), self._update
            )
            self.masker.hold(digest, self._update)
            self._declined = 0
        except RangeError as error:
            self._declined += 1
            if self._declined >= min(MAX_DECLINED, self._link.settings.run.steps):
                raise UsageError(f"this site's update cannot enter the secure sum: {error}") from None
            self._log(f"warning: this site declines round {step}: {error}")
        self._rounds.recycle([answer])
        return self._losses

    def masked(self, attempt: Attempt, step: int, cohort: list[int]) -> np.ndarray:
        """This worker's answer to an attempt of a round that has begun with this cohort. Raises as `Masker.mask`."""
        if self._identities and any(card.weight != 1 for card in attempt.cards):
            # The rounding of one contribution under many weights would reveal it.
            raise UsageError("a site claims a weight in a sum with shared noise; it has not followed the protocol")
        round_values = [step, cohort, self._link.layout.fingerprint.hex()]
        return self.masker.mask(attempt, round_values, self._rounds.buffers.take(self._encoding.size))

    def _take_part(self, sender: int, received: PeerMessage, cohort: list[int], asked: Vectors) -> dict[str, float]:
        """Raises UntrustedError: the cohort has an identity that the operator has not accepted."""
        try:
            self.share_noise(msgspec.convert(received.fields.get(NOISE, []), list[object]))
            losses = self.train(asked)
            has_opened = self.masker.asked is not None and self._answer_attempts(received, cohort)
        except (RefusedError, msgspec.ValidationError) as error:
            self._log(f"warning: this site refuses round {received.round} of worker {sender}: {error}")
            losses, has_opened = self._losses, False
        except UsageError:
            self._skip_round(sender, received)
            raise
        if not has_opened:
            self._skip_round(sender, received)
        return losses

    def _skip_round(self, sender: int, received: PeerMessage) -> None:
        self._rounds.session.send(sender, DECLINE, received.round, {"term": term_of(received)})

    def _answer_attempts(self, start: PeerMessage, cohort: list[int]) -> bool:
        """Answer attempts until the round is over for this worker; returns whether it has sent its seed."""
        step = start.round
        session = self._rounds.session
        call = None
        while (call := self._next_call(start, call)) is not None:
            attempt = msgspec.convert(call.fields.get(ATTEMPT), Attempt)
            if self._keyring.card not in attempt.cards:
                self._log(f"round {step}: this worker's update is late, and is left out of the sum")
                return False

            fields = {"term": float(term_of(start)), ATTEMPT: attempt.tag}
            if call.fields.get("is_open") is True:
                session.drain()
                # Without this site's lease the leader has given the round up; a seed would complete a second sum.
                if not self._link.rendezvous.lease.is_held:
                    self.masker.forget()
                    raise RefusedError("this site's lease has lapsed, so it sends no seed")
                session.send(start.sender, SEED, step, fields | {"seed": self.masker.open(attempt)})
                return True

            words = self.masked(attempt, step, cohort)
            self._link.predicted.add(sent_bytes=self._link.layout.payload_bytes(MASKED))
            session.send(start.sender, MASKED, step, words, fields)
            self._rounds.recycle([words])
        return False

    def _next_call(self, start: PeerMessage, handled: PeerMessage | None) -> PeerMessage | None:
        """Wait for the leader's next call in a round; None once it has moved on, is gone, or is deposed."""

        def newest() -> PeerMessage | None:
            call = self._rounds.messages.get(ATTEMPT, start.sender, start.round)
            is_new = call is not None and call is not handled and term_of(call) == term_of(start)
            return call if is_new else None

        def is_over() -> bool:
            announced = self._rounds.newest()
            return announced is None or announced[0] != start.sender or self._rounds.is_superseded(start)

        awaited = f"worker {start.sender} to complete the sum of round {start.round}"
        with activity.doing(timesheet.LEADER):
            self._rounds.roster.until(lambda: is_over() or newest(), lambda: awaited)
        with self._rounds.roster.lock:
            return None if is_over() else newest()
