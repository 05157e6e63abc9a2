"""What an experiment needs the operator's consent for, besides its code: classes, partners and their sums."""

from collections.abc import Sequence
from typing import NamedTuple

from degan.assemble_outgoing import outgoing_of
from degan.features.secure_sum import differences
from degan.features.secure_sum.differences import Contribution, Difference
from degan.features.secure_sum.identities import read_pinned
from degan.features.secure_sum.sum_record import SumRecord
from degan.features.study.kinds import TRAIN
from degan.features.study.service.folder import Additions, ApprovalRequest, ServiceFolder
from degan.features.study.site.policy import ALL, Policy, classes_of
from degan.features.study.submission import Submission
from degan.settings import Experiment
from degan.settings.schema.data import SITE_DATASETS
from degan.settings.schema.models import Pretrained
from degan.storage.runs.absence import sites_in_a_round
from degan.storage.runs.provenance import seats_of, training_seats
from degan.utils import service_terms
from degan.utils.structs import read_json_or_none


class Review(NamedTuple):
    """One experiment at one site.

    Attributes:
        invited: the settings in the site's invitation.
        experiment: its settings at this site, whose worker has the number `worker`.
    """

    folder: ServiceFolder
    invited: Experiment
    policy: Policy
    submission: Submission
    experiment: Experiment
    worker: int

    def needed(self, is_exposed: bool, untrusted: Sequence[str]) -> tuple[ApprovalRequest, tuple[str, ...]]:
        """What the policy lacks, and `Admission.exposed`. Raises UsageError: the site's records cannot be read.

        Args:
            is_exposed: whether another site has found that the experiment's sum would expose this one.
            untrusted: the identities that the site's workers have refused, as `SEAT:FINGERPRINT`.
        """
        additions: Additions = {}
        reasons = []
        if reason := self._new_classes():
            allowed, read = self._classes, classes_of(self.experiment)
            additions["classes"] = ALL if read == ALL else tuple(dict.fromkeys((*allowed, *read)))
            reasons.append(reason)

        # The difference that the experiment's worker has found in the data.
        held = read_json_or_none(self.folder.run(self.submission.number) / service_terms.HELD, Difference)
        found = [] if held is None else [held]
        if self._is_masked:
            partners = self._partners
            if new := [seat for seat in training_seats(self.experiment) if seat not in (*partners, self._seat)]:
                additions["partners"] = (*partners, *new)
                reasons.append(
                    f"it has the new partner {', '.join(new)} in its sum; a seat that the organiser runs itself hides "
                    "nobody, so ask who that is"
                )
            for entry in untrusted:
                seat, _, identity = entry.partition(":")
                if seat in training_seats(self.experiment) and entry not in self.policy.identities:
                    additions["identities"] = (*additions.get("identities", ()), entry)
                    reasons.append(
                        f"seat {seat} has the new identity {identity}, as after a lost folder, or because another "
                        "party has the seat, whose part two sums could then give away; ask that site outside of degan "
                        "whether its `degan approve` shows the same"
                    )
            found.append(self._known_difference(is_exposed))

        for difference in found:
            rest = difference.without((*self.policy.differences, *additions.get("differences", ())))
            if rest:
                additions["differences"] = (*additions.get("differences", ()), *rest.approvals)
                reasons += rest.reasons
        # A difference from another study's sums may name that study's seats.
        exposed = [seat for seat in self.submission.seats if any(seat in one.exposed for one in found)]
        return ApprovalRequest(additions=additions, reasons=tuple(reasons)), tuple(exposed)

    def can_do_without(self, additions: Additions) -> bool:
        """Whether the experiment may run while these additions wait: its sums then leave out the new identities."""
        if additions.keys() != {"identities"}:
            return not additions
        has_failed = (self.folder.run(self.submission.number) / service_terms.HELD).exists()
        others = self.experiment.workers - len(additions["identities"])
        return self._is_training and not has_failed and others >= sites_in_a_round(self.experiment)

    @property
    def _seat(self) -> str:
        return seats_of(self.experiment)[self.worker]

    @property
    def _is_training(self) -> bool:
        return self.submission.kind == TRAIN

    @property
    def _is_masked(self) -> bool:
        """Whether the site's values would be hidden among those of its partners."""
        return outgoing_of(self.experiment).sends("masked") if self._is_training else self.policy.stats_shared == "sum"

    @property
    def _partners(self) -> tuple[str, ...]:
        if self.policy.partners is not None:
            return tuple(map(str, self.policy.partners))
        return tuple(dict.fromkeys([*training_seats(self.invited), *read_pinned(self.folder.keys / self._seat)]))

    @property
    def _classes(self) -> tuple[str, ...]:
        """The classes that the policy lists, unless it allows all."""
        allowed = classes_of(self.invited) if self.policy.classes is None else self.policy.classes
        return () if allowed == ALL else tuple(map(str, allowed))

    def _new_classes(self) -> str:
        """A sentence on the classes that the experiment reads, and the policy does not list; "" if there are none."""
        data, listed = self.experiment.data, self.policy.classes
        if data.name not in SITE_DATASETS or self.experiment.is_script or listed == ALL:
            return ""
        # If the policy lists no classes, the experiments that it has admitted stay admitted.
        if listed is None and (not self.invited.data.classes or self.folder.run(self.submission.number).exists()):
            return ""
        if not data.classes:
            # Other custom code may have no classes at all, and is approved as code.
            reads_all = data.name in ("folder", self.invited.data.name)
            return "it declares no classes, so it reads all that this site has" if reads_all else ""
        new = [name for name in data.class_names if name not in self._classes]
        return f"it reads the new class {', '.join(new)}" if new else ""

    def _known_difference(self, is_exposed: bool) -> Difference:
        """The difference of a masked sum that shows without reading the data."""
        experiment = self.experiment
        if not differences.is_guarded(experiment) or (experiment.has_epsilon and self._is_training):
            return Difference()
        has_sums = isinstance(experiment.classifier, Pretrained) and outgoing_of(experiment).sends("masked_sums")
        kind: differences.Kind = "statistics" if not self._is_training else "sums" if has_sums else "updates"
        new = Contribution.of(experiment, self.worker, kind, is_masked=True)
        earlier = SumRecord().of_seat(new.study, new.seat)

        # Only the worker sees whether custom code has a sum before training, and which sites answer for statistics.
        if kind == "updates" and not differences.masks_over_all_seats(experiment):
            earlier = []
        if kind == "statistics" and any(one.is_masked and one.seats == new.seats for one in earlier):
            earlier = []
        difference = differences.find_difference(new, earlier)
        if difference or not is_exposed:
            return difference
        reason = (
            f"other sites have contributed to an exact sum that differs in {new.seat} from this one over "
            f"{', '.join(new.cohort)}: their difference gives away this site's part, which the masks do not hide"
        )
        return Difference(new.cohort, (new.seat,), reason)
