"""The sum of several sites' summaries, with the pair masks of `degan.features.secure_sum`.

    offer   each site posts its card, and waits until every other seat has answered or is absent
    mask    the cohort's first site posts the cohort and its masked contribution; the others adopt that cohort
    total   each site adds all contributions, and posts the sum for the organiser

Invariants:

1. The sum includes only sites that share nothing else. A contribution that the organiser knows would not hide the
others.
2. A process masks its contribution once. Contributions that were masked for different cohorts do not cancel.
3. A site accepts only the members of its earlier sums, or those that its operator has approved, because the difference
   of two sums would reveal the others.
"""

import contextlib
import json
from collections.abc import Callable, Collection, Mapping
from typing import Protocol

import msgspec
import numpy as np

from degan.features.secure_sum.before_training import LIMBS, mask_term, sum_masked
from degan.features.secure_sum.differences import approval_of
from degan.features.secure_sum.identities import UntrustedError
from degan.features.secure_sum.masks import Card, Keyring, RefusedError, sha256
from degan.features.study.stats.messages import (
    BINS,
    CHANNELS,
    FEATURES,
    SIZE_EDGES,
    ClassSummary,
    Omission,
    Refusal,
    StatsAnswer,
    Summary,
    SumOffer,
)

Answers = Mapping[str, StatsAnswer]


class AnswerBoard(Protocol):
    """The answers of all seats to one request."""

    def post(self, answer: StatsAnswer) -> None:
        """Replace this site's answer."""

    def wait(self, awaited: Callable[[Answers], Collection[str]]) -> Answers:
        """Wait until no `awaited` seat can still answer, or until a timeout; returns the answers."""


def to_vector(summary: Summary) -> np.ndarray:
    """Flatten a summary into values that can be summed across sites; their number depends only on the layout."""
    values: list[float] = [summary.patients, summary.names_patients, *summary.left_out, *summary.sizes]
    values += [summary.samples * share for row in summary.histograms for share in row]
    for one in summary.classes:
        values += [one.samples, one.patients]
        if summary.has_images:
            means, deviations = np.array([one.means, one.deviations]) if one.samples else np.zeros((2, len(FEATURES)))
            # Weighted by samples, because the patients are rounded down.
            values += [*(one.samples * means), *(one.samples * (means**2 + deviations**2))]
    return np.array(values, np.float64)


def from_vector(vector: np.ndarray, template: Summary, sites: int, min_count: int) -> Summary:
    """Rebuild a summary from the sum of the `to_vector` results of `sites` sites."""
    lengths = [2, len(Omission), *([len(SIZE_EDGES), CHANNELS * BINS] if template.has_images else [0, 0])]
    (patients, sites_with_ids), left_out, sizes, pixels, rows = np.split(vector, np.cumsum(lengths))
    classes = []
    for one, row in zip(template.classes, rows.reshape(len(template.classes), -1), strict=True):
        means, squares = row[2:].reshape(2, -1) / row[0] if row[0] else np.zeros((2, 0))
        variances = squares - means**2
        deviations = np.sqrt(np.maximum(0, variances))
        moments = tuple(means.round(2).tolist()), tuple(deviations.round(2).tolist())
        classes.append(ClassSummary(one.name, round(row[0]), round(row[1]), False, *moments))

    shares = pixels.reshape(-1, BINS) / sum(one.samples for one in classes)
    return Summary(
        min_count=min_count,
        classes=tuple(classes),
        patients=round(patients),
        names_patients=round(sites_with_ids) == sites,
        is_rounded=template.is_rounded,
        left_out=tuple(map(round, left_out)),
        sizes=tuple(map(round, sizes)),
        histograms=tuple(map(tuple, shares.round(5).tolist())),
        sites=sites,
    )


def choose_cohort(offers: Mapping[str, SumOffer]) -> list[str]:
    """The largest group of sites that all accept a sum over it, in the order of `offers`; empty if there is none."""
    groups: dict[tuple[str, tuple[str, ...]], list[str]] = {}
    for seat, offer in offers.items():
        groups.setdefault((offer.layout, offer.earlier), []).append(seat)

    cohorts = []
    for (_, earlier), seats in groups.items():
        while any(offers[seat].min_sites > len(seats) for seat in seats):
            seats = [seat for seat in seats if offers[seat].min_sites <= len(seats)]
        if not earlier or set(earlier) == set(seats):
            cohorts.append(seats)
    return max(cohorts, key=len, default=[])


class MaskedSum:
    """One site's part in the sum.

    Args:
        request: the name of the request; the masks depend on it.
        earlier: as in `SumOffer`.
    """

    def __init__(
        self,
        summary: Summary,
        keyring: Keyring,
        request: str,
        earlier: tuple[str, ...],
        board: AnswerBoard,
        log: Callable[[str], None],
    ):
        self._summary = summary
        self._keyring = keyring
        self._request = request
        self._board = board
        self._log = log
        self._seat = keyring.card.seat

        layout = json.dumps([[one.name for one in summary.classes], summary.has_images, summary.is_rounded])
        card = msgspec.msgpack.encode(keyring.card)
        self._offer = SumOffer(card, sha256(layout.encode()).hex(), summary.min_count, keyring.least, earlier)

    def run(self) -> StatsAnswer:
        """Post all messages but the final one, which is returned. Raises UsageError: the record refuses the sum."""
        self._board.post(StatsAnswer(offer=self._offer))
        seats = self._keyring.seats
        answers = self._board.wait(lambda answers: [] if _cohort_in(answers) else set(seats) - set(answers))
        offers = {seat: offer for seat in seats if seat in answers and (offer := answers[seat].offer)}
        still_open = {seat: offer for seat, offer in offers.items() if not answers[seat].is_final}
        cohort = _cohort_in(answers) or {seat: offers[seat].card for seat in choose_cohort(still_open)}
        first = next(iter(cohort), self._seat)
        if self._seat in cohort and first != self._seat:
            answers = self._board.wait(
                lambda answers: [] if _cohort_in(answers) or answers.get(first, StatsAnswer()).is_final else [first]
            )
            cohort = _cohort_in(answers)
            if not cohort:
                return StatsAnswer(refusal=Refusal.INCOMPLETE)

        if refusal := self._check(cohort, offers):
            # Keep the offer, so that the others find the same reason.
            return StatsAnswer(offer=self._offer, refusal=refusal)
        try:
            cards = [msgspec.msgpack.decode(card, type=Card) for card in cohort.values()]
            if [card.seat for card in cards] != list(cohort):
                raise RefusedError("a card was posted for one seat, but names a different seat")
            masks = self._keyring.pair_masks(cards, ["statistics", self._request, self._offer.layout])
        except (RefusedError, UntrustedError, msgspec.MsgspecError) as error:
            self._log(f"warning: this site takes no part in the sum: {error}")
            return StatsAnswer(refusal=Refusal.UNTRUSTED)

        own_answer = StatsAnswer(
            offer=self._offer, cohort=cohort, masked=mask_term(to_vector(self._summary), masks).tobytes()
        )
        self._board.post(own_answer)
        answers = self._board.wait(lambda answers: [seat for seat in cohort if _is_pending(answers.get(seat))])
        total = self._total(own_answer, [answers.get(seat, StatsAnswer()) for seat in cohort])
        return msgspec.structs.replace(own_answer, total=total, refusal=None if total else Refusal.INCOMPLETE)

    def _check(self, cohort: Mapping[str, bytes], offers: Mapping[str, SumOffer]) -> Refusal | None:
        """The reason why this site cannot join a cohort; None if it can."""
        own_offer = self._offer
        is_member = cohort.get(self._seat) == own_offer.card
        if is_member and len(cohort) >= own_offer.min_sites and set(own_offer.earlier) in (set(), set(cohort)):
            return None
        if not is_member and self._seat in cohort:
            # This process has restarted, and the key of the old card is gone.
            return Refusal.INCOMPLETE
        if cohort and self._seat in choose_cohort(offers) and not is_member:
            return Refusal.LATE

        compatible = [offer for offer in offers.values() if offer.layout == own_offer.layout]
        if len(compatible) < own_offer.min_sites:
            return Refusal.FEW_SITES if len(offers) < own_offer.min_sites else Refusal.OTHER_DATA
        if any(offer.earlier for offer in compatible):
            wanted = approval_of(seat for seat, offer in offers.items() if offer.layout == own_offer.layout)
            self._log(f"to allow a sum over other sites, each of them adds {wanted} to differences in its policy")
            return Refusal.OTHER_SITES
        return Refusal.FEW_SITES

    def _total(self, own_answer: StatsAnswer, answers: list[StatsAnswer]) -> Summary | None:
        if any(one.cohort != own_answer.cohort or len(one.masked) != len(own_answer.masked) for one in answers):
            return None
        vector = sum_masked([np.frombuffer(one.masked, "<u4").reshape(LIMBS, -1) for one in answers])
        min_count = max(one.offer.min_count for one in answers if one.offer)
        with contextlib.suppress(ValueError):
            return None if vector is None else from_vector(vector, self._summary, len(answers), min_count)
        return None


def _cohort_in(answers: Answers) -> dict[str, bytes]:
    return next((answer.cohort for answer in answers.values() if answer.cohort), {})


def _is_pending(answer: StatsAnswer | None) -> bool:
    return answer is None or not (answer.masked or answer.is_final)
