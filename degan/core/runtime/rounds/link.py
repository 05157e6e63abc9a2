"""What the components of the rounds runner share: the settings, and the connection to the peers."""

import math
from collections.abc import Callable
from dataclasses import dataclass, field

from degan.core.runtime.rehearsal import Rehearsal
from degan.outgoing.policy import Outgoing
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import RoundSettings, as_round_settings
from degan.settings.schema.modes.optional import optional_settings
from peers.errors import LeaseExpiredError
from peers.membership.rendezvous import Rendezvous
from peers.rounds.layout import RoundLayout
from peers.rounds.rounds import LeaderRounds
from peers.session.references import References


@dataclass
class Traffic:
    """The bytes that a worker has sent and received, as predicted from the layout."""

    sent_bytes: int = 0
    received_bytes: int = 0

    def add(self, sent_bytes: int = 0, received_bytes: int = 0) -> None:
        self.sent_bytes += sent_bytes
        self.received_bytes += received_bytes


@dataclass(frozen=True)
class Link:
    """One worker's link to the others.

    Attributes:
        rehearsal: the vectors that the algorithm sends.
        last_round: returns the run's last round, which a budget may change.
        predicted: the traffic predicted from the layout; each component adds its own transfers.
    """

    settings: Experiment
    me: int
    rehearsal: Rehearsal
    layout: RoundLayout
    rounds: LeaderRounds
    rendezvous: Rendezvous
    log: Callable[[str], None]
    outgoing: Outgoing
    references: References
    last_round: Callable[[], int]
    predicted: Traffic = field(default_factory=Traffic)

    @property
    def mode(self) -> RoundSettings:
        return as_round_settings(self.settings.mode)

    @property
    def has_deadline(self) -> bool:
        return self.mode.deadline.is_set

    @property
    def patience_s(self) -> float:
        """How long to wait for a network that a peer sends only after its training in a round."""
        return deadline_of(self.settings) if self.has_deadline else self.settings.bus.stall_timeout_s

    @property
    def has_reminders(self) -> bool:
        """Whether members send reminders; see `degan.core.runtime.rounds.reminders`."""
        return not self.has_deadline and self.outgoing.sends("decline")

    def check_unfinished(self) -> None:
        """Before this worker leads: raise LeaseExpiredError if a peer has finished and has the final model."""
        if self.rounds.roster.company(self.last_round()).has_finished:
            raise LeaseExpiredError("the others have finished, and this worker lacks their final model")

    @property
    def may_lead(self) -> bool:
        """Whether this worker is in the list of leaders."""
        return self.rounds.leadership.may_lead(self.me)


def deadline_of(settings: Experiment) -> float:
    """The seconds from the start of a round to its deadline; infinite if rounds wait for every live worker."""
    deadline = as_round_settings(settings.mode).deadline
    training_s = optional_settings(settings.mode).local_time_s or 0.0
    return deadline.limit_s + training_s if deadline.is_set else math.inf
