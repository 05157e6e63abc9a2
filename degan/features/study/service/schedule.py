"""Which experiment each site runs next, and what the others wait for. No I/O.

There is no coordinator. Every service computes the plan from the sites' published states, so all arrive at the same
plan once they have read the same states. A site that is busy keeps its experiment. The other sites take the oldest
experiment for which enough sites are free, so an experiment that lacks sites holds up no later one.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence

from degan.features.study.kinds import TRAIN
from degan.features.study.relay.relay_queue import DROPPED_OUT, FOR_APPROVAL, SiteState, States
from degan.features.study.submission import Submission
from peers.types import Lease

AVAILABLE_STATES = ("accepted", "running")
NUMBER_TAKEN = SiteState("declined", "it has run another experiment with this number; its service will catch up")
EXPECTED_STATES = ("unseen", *AVAILABLE_STATES)
# What an experiment waits for at a seat, by cause. A cause is `offline`, `schedule` or the site's state.
WAITS = {
    "offline": "for {seats} to come online",
    "schedule": "for another experiment to end at {seats}",
    "unseen": "for an answer from {seats}",
    "waiting": "{approval} at {seats}",
    "finished": "for the final model from {seats}",
    **dict.fromkeys(AVAILABLE_STATES, "for the worker at {seats}"),
    **{state: f"for {{seats}} ({state})" for state in DROPPED_OUT},
}


def state_of(states: States, seat: str, number: int) -> SiteState:
    return states.get(seat, {}).get(number) or SiteState()


def about(queue: Iterable[Submission], states: States) -> dict[str, dict[int, SiteState]]:
    """The states, without the answers to other experiments that have had the same numbers."""
    own = {seat: dict(of_seat) for seat, of_seat in states.items()}
    for submission in queue:
        for of_seat in own.values():
            if (state := of_seat.get(submission.number)) and state.digest not in ("", submission.digest):
                of_seat[submission.number] = NUMBER_TAKEN if state.has_begun else SiteState()
    return own


def is_finished(submission: Submission, states: States) -> bool:
    """Whether a joint experiment has a result, which later sites can only fetch."""
    trainers = submission.seats[: submission.trainers] if submission.needed else ()
    return any(state_of(states, seat, submission.number).state == "finished" for seat in trainers)


def required(submission: Submission, states: States) -> set[str]:
    """The training seats that the worker of a willing site cannot do without."""
    answers = [state_of(states, seat, submission.number) for seat in submission.seats]
    named = {seat for answer in answers if answer.state in AVAILABLE_STATES for seat in answer.needs}
    return named & {*submission.seats[: submission.trainers]}


def has_quorum(submission: Submission, states: States, seats: Collection[str], least: int) -> bool:
    """Whether these seats include `least` training seats, and all that are required."""
    trainers = {*seats} & {*submission.seats[: submission.trainers]}
    return len(trainers) >= least and trainers >= required(submission, states)


def can_continue(submission: Submission, states: States, least: int) -> bool:
    """Whether a training with `least` sites in a round can end without an operator's act. Offline sites may return."""
    return is_finished(submission, states) or has_quorum(submission, states, _expected(submission, states), least)


def _expected(submission: Submission, states: States) -> set[str]:
    return {seat for seat in submission.seats if state_of(states, seat, submission.number).state in EXPECTED_STATES}


def obstacle(submission: Submission, states: States) -> str:
    """Why too few sites are left to begin or resume an experiment; "" if enough are."""
    trainers = submission.seats[: submission.trainers] if submission.needed else submission.seats
    answers = {seat: state_of(states, seat, submission.number).state for seat in trainers}
    out = [seat for seat in trainers if answers[seat] in DROPPED_OUT]
    causes = ", ".join(f"{seat} {answers[seat]}" for seat in out)
    if len(trainers) - len(out) < (needed := max(1, submission.needed)):
        return f"needs {needed} of {len(trainers)} sites; {causes}"
    if (seats := required(submission, states)) & {*out}:
        return f"its sums need {', '.join(seat for seat in trainers if seat in seats)}; {causes}"
    return ""


def plan(queue: Sequence[Submission], states: States, online: Collection[str]) -> dict[str, int]:
    """By seat, the number of the experiment that it should run; idle sites are left out.

    Args:
        queue: the experiments, in the order of submission.
    """
    chosen = {seat: number for seat in online for number, one in states.get(seat, {}).items() if one.is_busy}
    # For a training site, fetching a result has the lowest priority: another experiment may be waiting for the site.
    to_fetch: dict[str, int] = {}
    for submission in queue:
        number = submission.number
        needed = submission.needed
        trainers = submission.seats[: submission.trainers]
        free = [
            seat
            for seat in submission.seats
            if seat in online and seat not in chosen and state_of(states, seat, number).state in AVAILABLE_STATES
        ]
        # Statistics need no quorum, so the first site to approve their sum would find no partner.
        is_held = any(state_of(states, seat, number).is_sum_held for seat in online) and submission.kind != TRAIN
        if not free or is_held:
            continue
        if is_finished(submission, states):
            to_fetch = {seat: number for seat in free if seat in trainers} | to_fetch
            chosen |= {seat: number for seat in free if seat not in trainers}
        elif any(chosen.get(seat) == number for seat in trainers) or has_quorum(submission, states, free, needed):
            chosen |= dict.fromkeys(free, number)
    return to_fetch | chosen


def exposing(states: States, seat: str) -> set[int]:
    """The experiments whose sums, as another site has found, would expose this seat."""
    others = [of_seat for other, of_seat in states.items() if other != seat]
    return {number for of_seat in others for number, state in of_seat.items() if seat in state.exposed}


def absent_workers(submission: Submission, states: States, online: Collection[str]) -> list[int]:
    """The workers that nobody should wait for. A site that is online and has not decided yet is still expected."""
    expected = _expected(submission, states) & {*online}
    return [worker for worker, seat in enumerate(submission.seats) if seat not in expected]


def awaited_by(
    seat: str, submission: Submission, states: States, online: Collection[str], leases: Mapping[str, Lease], least: int
) -> tuple[str, ...]:
    """The seats that a seat's worker waits for, as the leases of the training seats show; none while it works."""
    own = leases.get(seat)
    others = [other for other in submission.seats[: submission.trainers] if other != seat]
    present = {other for other, lease in leases.items() if not lease.is_hung}
    if own is None or own.is_leaving:
        return ()
    if own.is_training and has_quorum(submission, states, present, least):
        working = [other for other in others if other in present and not leases[other].is_blocked]
        return tuple(working or others) if own.is_blocked else ()

    # Nobody waits for an absent site if those that are starting will do.
    starting = _expected(submission, states) & {*online} - present
    is_enough = has_quorum(submission, states, present | starting, least)
    missing = starting if is_enough else {*others} - present
    return tuple([other for other in others if other in missing] or [other for other in others if other in present])


def waits(
    submission: Submission, states: States, online: Collection[str], planned: Mapping[str, int]
) -> dict[str, str]:
    """By seat, the cause for which an open experiment waits for it, as in `WAITS`; `planned` is the `plan`."""
    number = submission.number
    answers = {seat: state_of(states, seat, number) for seat in submission.seats}
    running = [one for seat, one in answers.items() if one.state == "running" and seat in online]
    awaited = {seat for one in running for seat in one.awaited}
    causes = {}
    for seat, one in answers.items():
        if seat not in online and one.state not in DROPPED_OUT:
            cause = "offline"
        else:
            cause = "schedule" if one.state == "accepted" and planned.get(seat, number) != number else one.state
        # Statistics and tests of a given model have no leases.
        is_open = not (running and submission.needed) and one.state != "finished"
        if seat in awaited or (is_open and cause not in AVAILABLE_STATES):
            causes[seat] = cause

    ready = [seat for seat, one in answers.items() if seat in online and one.state in AVAILABLE_STATES]
    if not running and submission.needed and has_quorum(submission, states, ready, submission.needed):
        return {seat: cause for seat, cause in causes.items() if cause == "schedule"}
    return causes


def describe_waits(causes: Mapping[str, str], states: States, number: int) -> str:
    """The result of `waits` as in `waiting for a, b to come online; for an answer from c`; "" if it is empty."""
    groups: dict[tuple[str, str], list[str]] = {}
    for seat, cause in causes.items():
        reason = state_of(states, seat, number).reason
        approval = reason if cause == "waiting" and reason.startswith(FOR_APPROVAL) else "for the operator"
        groups.setdefault((WAITS[cause], approval), []).append(seat)
    parts = [text.format(seats=", ".join(seats), approval=approval) for (text, approval), seats in groups.items()]
    return f"waiting {'; '.join(parts)}" if parts else ""
