"""Which experiment each site runs next. No I/O.

There is no coordinator. Every service computes the plan from the sites' published states, so all arrive at the same
plan once they have read the same states. A site that is busy keeps its experiment. The other sites take the oldest
experiment for which enough sites are free, so an experiment that lacks sites holds up no later one.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from launch.study.relay_queue import SiteState, States
from launch.study.submission import Submission

WILLING = ("accepted", "running")


def state_of(states: States, seat: str, number: int) -> SiteState:
    return states.get(seat, {}).get(number) or SiteState()


def is_finished(submission: Submission, states: States) -> bool:
    """Whether a joint experiment has a result, which later sites can only fetch."""
    trainers = submission.seats[: submission.trainers] if submission.needed else ()
    return any(state_of(states, seat, submission.number).state == "finished" for seat in trainers)


def plan(queue: Sequence[Submission], states: States, online: Collection[str]) -> dict[str, int]:
    """By seat, the number of the experiment that it should run; idle sites are left out.

    Args:
        queue: the experiments, in the order of submission.
    """
    chosen = {seat: number for seat in online for number, one in states.get(seat, {}).items() if one.is_busy}
    # Fetching a result comes last for a training site, because others may wait for it elsewhere.
    to_fetch: dict[str, int] = {}
    for submission in queue:
        number = submission.number
        trainers = submission.seats[: submission.trainers]
        free = [
            seat
            for seat in submission.seats
            if seat in online and seat not in chosen and state_of(states, seat, number).state in WILLING
        ]
        if not free:
            continue
        if is_finished(submission, states):
            to_fetch = {seat: number for seat in free if seat in trainers} | to_fetch
            chosen |= {seat: number for seat in free if seat not in trainers}
        elif any(chosen.get(seat) == number for seat in trainers) or len({*free} & {*trainers}) >= submission.needed:
            chosen |= dict.fromkeys(free, number)
    return to_fetch | chosen


def absent_workers(submission: Submission, states: States, online: Collection[str]) -> list[int]:
    """The workers that nobody should wait for. A site that is online and has not decided yet is still expected."""
    return [
        worker
        for worker, seat in enumerate(submission.seats)
        if seat not in online or state_of(states, seat, submission.number).state not in ("unseen", *WILLING)
    ]
