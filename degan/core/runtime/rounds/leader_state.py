"""The leader's state and its transitions. No I/O.

Each announcement has the state of the whole run: term, cohort, void rounds, attendance, the round after which
all stop. Every worker keeps it, so any worker that may lead can continue in the leader's place.

    a follower   `follow`, `adopt` -> `note_start`
    a leader     `claim` -> `announce` -> `note_asked` -> `note_gathered`, `note_discarded` or `withdraw`

Other objects read the attributes, and change them only through these methods. The shared vectors and their version
belong to `degan.core.runtime.rounds.shared_vectors`.
"""

import math
from collections.abc import Iterable, Mapping
from typing import Any

from degan.core.runtime.rounds.peer_fields import read_count
from degan.core.runtime.rounds.recovery import version_of
from degan.core.runtime.rounds.selection import CohortPolicy
from degan.storage.runs import leader_record
from peers.errors import MessageError
from peers.rounds.leadership import Leadership
from peers.rounds.rounds import term_of
from peers.types import PeerMessage


class LeaderState:
    """The state of the run as one worker knows it.

    Args:
        leadership: holds the election term (as in Raft).
        choices: holds the state of balanced sampling.

    Attributes:
        step: this worker's current round.
        leader: the leader of the newest round; None before the first round.
        own_term: the term in which this worker took part in the newest round; infinite before its first round.
        newest: the newest announcement of another worker's round.
        asked, answered: how many workers were asked and answered in the newest round; only its leader knows `answered`.
        void_rounds: how many rounds had no quorum.
        attendance: the packed `degan.storage.runs.leader_record.LeaderRecord`; "" if the run keeps none.
        stop_at: the round after which all workers stop early, if any.
        joined_at: the round at which this worker has joined; None if it has begun with the others.
        paused_at_s: the `time.monotonic()` at which the latest evaluation and checkpoint began.
    """

    def __init__(self, me: int, leadership: Leadership, choices: CohortPolicy):
        self._me, self._leadership, self._cohort_policy = me, leadership, choices
        self.step = self.asked = self.void_rounds = 0
        self.attendance = ""
        self.leader: int | None = None
        self.own_term = math.inf
        self.newest: PeerMessage | None = None
        self.answered: int | None = None
        self.stop_at: int | None = None
        self.joined_at: int | None = None
        self.paused_at_s = 0.0
        self._wants_stop = False
        # Whether this worker has discarded its newest round, and nobody has led since.
        self._has_discarded = False
        # The workers whose latest answer was dropped and that have not been notified yet.
        self._left_out: list[int] = []

    @property
    def term(self) -> int:
        """The highest term that this worker knows."""
        return self._leadership.term

    # --- this worker --------------------------------------------------------------------------

    def move_to(self, step: int) -> None:
        """Set this worker's current round."""
        self.step = step

    def note_joined(self, step: int) -> None:
        self.step = self.joined_at = step

    def note_pause(self, now_s: float) -> None:
        """Note that this worker begins to evaluate and to save."""
        self.paused_at_s = now_s

    def ask_to_stop(self) -> None:
        """Make this worker's next announcement set the final round."""
        self._wants_stop = True

    # --- as a follower ------------------------------------------------------------------------

    def follow(self, sender: int, received: PeerMessage) -> None:
        """Note that another worker leads this round."""
        self.leader = sender
        self.own_term = term_of(received)
        self.answered = None
        self._has_discarded = False

    def adopt(self, fields: Mapping[str, Any]) -> None:
        """Adopt the fields of any announcement; the inverse of `announce`."""
        if isinstance(fields.get("stop_at"), int):
            self.stop_at = fields["stop_at"]
        if isinstance(fields.get("void"), int):
            self.void_rounds = max(self.void_rounds, fields["void"])
        self.adopt_attendance(fields)

    def adopt_attendance(self, fields: Mapping[str, Any]) -> None:
        """Adopt the record in an announcement or a checkpoint, if it has one."""
        if isinstance(packed := fields.get(leader_record.KEY), str) and len(packed) <= leader_record.MAX_PACKED_BYTES:
            self.attendance = packed

    def note_start(self, message: PeerMessage) -> list[int]:
        """Validate and record a round_start message; returns its cohort. Raises MessageError."""
        cohort, sampled = message.fields.get("cohort"), message.fields.get("sampled")
        if not isinstance(cohort, list) or not all(isinstance(worker, int) for worker in cohort):
            raise MessageError("malformed", f"round {message.round} has no cohort")
        if len(set(cohort)) < len(cohort):
            raise MessageError("malformed", f"round {message.round} names a worker twice")
        # Validate the version and the step count now, because the next leader relies on them.
        version_of(message), read_count(message.fields, "steps")
        if sampled is not None:
            try:
                self._cohort_policy.load_plain(sampled)
            except ValueError as error:
                raise MessageError("malformed", f"round {message.round}: {error}") from None
        self.asked = len(cohort)
        self.newest = message
        return cohort

    # --- as the leader ------------------------------------------------------------------------

    def claim(self) -> bool:
        """Take the lead; returns whether that begins a new term."""
        previous_term = self.term
        self.leader, self.own_term = self._me, self._leadership.claim(self._me)
        if self._has_discarded and self.term == previous_term:
            self.void_rounds += 1
        self._has_discarded = False
        return self.term != previous_term

    def announce(self, step: int, term: int, is_asked_to_stop: bool) -> dict[str, Any]:
        """The fields of every announcement.

        Args:
            term: the term that this worker has claimed.
            is_asked_to_stop: whether a peer wants all to stop.
        """
        if self.stop_at is None and (self._wants_stop or is_asked_to_stop):
            self.stop_at = step
        return {"term": term, "stop_at": self.stop_at, "void": self.void_rounds} | self._attendance_field()

    def _attendance_field(self) -> dict[str, Any]:
        return {leader_record.KEY: self.attendance} if self.attendance else {}

    def pop_left_out_field(self) -> dict[str, Any]:
        """The announcement field that lists the workers whose answers were dropped; each is listed only once."""
        workers = self._left_out
        self._left_out = []
        return {"left_out": workers} if workers else {}

    def note_asked(self, cohort: list[int]) -> None:
        self.asked = len(cohort)

    def note_gathered(self, answered: int, left_out: list[int], is_void: bool) -> None:
        """Note the end of this worker's round: `answered` answers are usable, and those from `left_out` are not."""
        self.answered, self._left_out = answered, [worker for worker in left_out if worker != self._me]
        self.void_rounds += is_void

    def note_attendance(self, step: int, seats: Iterable[str]) -> None:
        """Record who took part in this worker's round."""
        self.attendance = leader_record.unpack(self.attendance).with_round(step, seats).pack()

    def note_discarded(self) -> None:
        """Note that this worker has lost the lead during its round.

        The other side of a partition may complete the round, so it counts as void only when this worker leads again in
        the same term.
        """
        self.answered = None
        self._has_discarded = True

    def withdraw(self) -> None:
        """Withdraw a round. It is led again in the next term, in which no earlier announcement or answer counts."""
        self._leadership.raise_term(self.term + 1)

    # --- statistics and checkpoints -----------------------------------------------------------

    def stats(self) -> dict[str, Any]:
        """The keys and values for stats.jsonl."""
        return {
            "round": self.step,
            "leader": self.leader,
            "cohort": self.asked,
            "answered": self.answered,
            "void_rounds": self.void_rounds,
        }

    def to_plain(self) -> dict[str, Any]:
        """The values for a checkpoint."""
        return {
            "void_rounds": self.void_rounds,
            "sampled": self._cohort_policy.to_plain(),
        } | self._attendance_field()

    def load_plain(self, values: Mapping[str, Any], term: int) -> None:
        """The inverse of `to_plain`; `term` is the term of the checkpoint's shared vectors."""
        self.void_rounds = int(values.get("void_rounds", 0))
        self.adopt_attendance(values)
        if sampled := values.get("sampled"):
            self._cohort_policy.load_plain(sampled)
        # Older MD-GAN checkpoints stored the term separately from the vectors' version.
        self._leadership.raise_term(max(term, int(values.get("term", 0))))
