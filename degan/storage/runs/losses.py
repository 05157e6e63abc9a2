"""The workers and the data that a run has lost, in the sentences that the pages and `degan status` show."""

from collections.abc import Collection, Iterator
from typing import NamedTuple

from degan.storage.runs import events, facts, state, symptoms, undrawn
from degan.storage.runs.absence import alone_timeout_s, sites_in_a_round
from degan.storage.runs.folder import Run

# Unused data is named on the first screen if it is still unused, or was for this share of the steps.
MIN_GAP_SHARE = 0.1


class Loss(NamedTuple):
    """A worker that no longer takes part; `has_left` if it saved and said goodbye.

    One that does not answer `is_awaited` while its lease lasts.
    """

    worker: int
    sentence: str
    has_left: bool = False
    is_awaited: bool = False


def lost_workers(run: Run, live: Collection[int] = ()) -> list[Loss]:
    """The workers that have dropped out. Workers that stop together have not, nor have the `live` ones."""
    states = state.worker_states(run, live)
    behind = facts.lagging_workers(run)
    reached = facts.steps(run) or 0
    ahead = max((run.workers[number].step or 0 for number in states if states[number].name == "training"), default=0)
    has_finished = any(one.name == "finished" for one in states.values())

    losses = []
    for number, now in states.items():
        if now.is_active or now.name == "finished":
            continue
        name = run.name_of(number)
        step = run.workers[number].step
        if now.why:
            losses.append(Loss(number, f"{now.why.rstrip('.')}.", is_awaited=now.is_awaited))
        elif now.is_requested:
            step = now.saved or step or 0
            if has_finished or ahead > step or (number in behind and reached > step):
                losses.append(Loss(number, f"{name} was stopped, and left after {_unit(run)} {step:,}.", has_left=True))
        elif number in behind:
            sentence = f"{name} wrote its last line at {_unit(run)} {step:,}; another reached {reached:,}."
            losses.append(Loss(number, sentence))
        elif step is None and not _is_starting(run, states):
            losses.append(Loss(number, f"{name} wrote no statistics in this folder."))
    return losses


def _unit(run: Run) -> str:
    """The pages count rounds only where the workers have names."""
    is_named = run.experiment is not None and (run.experiment.seats or run.experiment.security.study)
    return run.unit if is_named else "step"


def _is_starting(run: Run, states: dict[int, state.WorkerState]) -> bool:
    return facts.steps(run) is None and any(one.name == "training" for one in states.values())


def past_deaths(run: Run, worker: int, is_lost: bool) -> list[str]:
    """A sentence for each death after which a worker was started again."""
    causes = events.past_deaths(run.folder, worker)
    seen = events.recorded_ends(run.folder).get(worker)
    # The launcher may have ended before it could see the restart.
    if seen is not None and seen.name == "lost" and not is_lost:
        causes.append(seen.why)
    return [f"{cause.rstrip('.') or f'{run.name_of(worker)} died'}; it was started again." for cause in causes]


def current_symptoms(run: Run, lost: Collection[Loss]) -> list[symptoms.Symptom]:
    """The symptoms of the workers that take part. A lost worker's last evaluation is out of date."""
    absent = {one.worker for one in lost}
    return symptoms.detect(run, run.experiment, absent if absent < run.workers.keys() else ())


def gaps(run: Run) -> Iterator[tuple[str, bool]]:
    """A sentence for each time in which some training data was not used, and whether that has shaped the model."""
    reached = facts.steps(run) or 0
    homes = [run.folder / f"w{number}" for number in run.workers if number not in run.absent]
    for gap in undrawn.merged(gap for home in homes for gap in undrawn.read(home)):
        if gap.last >= reached:
            yield f"Nobody has drawn {gap.what} since {_unit(run)} {gap.first:,}.", True
        else:
            is_long = gap.last - gap.first >= MIN_GAP_SHARE * reached
            yield f"Nobody drew {gap.what} in {_unit(run)}s {gap.first:,} to {gap.last:,}.", is_long


def consequences(run: Run, lost: list[Loss], live: Collection[int] = ()) -> list[str]:
    """What the remaining workers do, and which data the model lacks."""
    sentences = [sentence for sentence, is_major in gaps(run) if is_major]
    states = state.worker_states(run, live)
    training = [number for number, one in states.items() if one.name == "training"]
    if not lost or not training or run.experiment is None:
        return sentences
    if any(event.name == "failed" for event in events.launcher_events(run.folder)):
        return ["The others are being stopped.", *sentences]

    settings = run.experiment
    missing = "it" if len(lost) == 1 else "them"
    behind = facts.lagging_workers(run)
    # The others notice a death when the lease expires. Only then do they get far ahead.
    is_noticed = all(not one.is_awaited and (one.has_left or one.worker in behind) for one in lost)
    timeout_s = alone_timeout_s(settings)
    is_last = run.size - len(lost) == 1 and not all(one.has_left for one in lost)
    if run.size - len(lost) < sites_in_a_round(settings):
        others = f"The others wait for {missing}."
    elif is_last and timeout_s is not None:
        wait = ""
        if any(one.is_awaited for one in lost):
            wait = f"waits for {missing} at most {settings.bus.lease_s:g} s (bus.lease_s), and then "
        survivor = run.name_of(training[0])
        others = f"Unless a peer returns, {survivor} {wait}stops after {timeout_s:g} s alone (connect_timeout_s)."
    elif is_noticed:
        others = f"The others continue without {missing}."
    else:
        others = f"The others wait for {missing} at most {settings.bus.lease_s:g} s (bus.lease_s), and then continue."
    return [others, *sentences]
