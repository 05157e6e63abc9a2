"""The faults of a run: silent workers, restarts, dropped messages, violations, void rounds, unreadable lines."""

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Literal, NamedTuple

from degan.reports.blocks import Alert, Block, Heading, Table
from degan.reports.labels import Labels
from degan.reports.matrix import Matrix
from degan.reports.text import count, many
from degan.settings.seats import with_seat_names
from degan.storage.runs import facts, final_weights, losses
from degan.storage.runs.events import hangs_of
from degan.storage.runs.folder import Run
from degan.storage.runs.records import WorkerRecord
from degan.utils.durations import duration

# The update filter occasionally drops an honest worker's update, so fewer violations than this are not reported.
MIN_VIOLATIONS = 3
# Faults beyond this number are counted but not listed.
MAX_LINES = 20
# The number of time bins in the chart of events.
TIME_BINS = 48


class Fault(NamedTuple):
    """A sentence. An `absence` is a worker's, and an `effect` is what some absence has caused."""

    sentence: str
    kind: Literal["absence", "effect", "other"] = "other"


def section(run: Run, censor: Callable[[str], str] = str) -> list[Block]:
    """A sentence for each fault, and the events over time. `censor` gets the sentences that may quote an error."""
    lines = [censor(one.sentence) if one.kind == "absence" else one.sentence for one in _faults(run)]
    if len(lines) > MAX_LINES:
        lines[MAX_LINES:] = [f"And {count(len(lines) - MAX_LINES)} more."]
    lines += [f"{file}: {many(number, 'line')} could not be read." for file, number in run.unreadable.items()]
    none = "None: no message dropped, no worker lost, no restart."
    return [Heading("Faults"), Alert(lines) if lines else none, _events(run)]


def fault_sentences(run: Run) -> Iterator[str]:
    """Yield a sentence for each worker fault, lost peer and void round."""
    return (one.sentence for one in _faults(run))


def fault_count(run: Run) -> int:
    """A death counts once, however many effects it has."""
    kinds = Counter(one.kind for one in _faults(run))
    return kinds["other"] + max(kinds["absence"], min(1, kinds["effect"]))


def _faults(run: Run) -> Iterator[Fault]:
    if difference := final_weights.disagreement(run.folder):
        yield Fault(f"There is no joint model: {difference}.")
    absent = {one.worker: one.sentence for one in losses.lost_workers(run)}
    yield from (Fault(sentence, "absence") for sentence in absent.values())
    yield from (Fault(sentence, "effect") for sentence, _ in losses.gaps(run))

    labels = Labels.of(run.experiment)
    observers: dict[str, list[str]] = {}
    for worker in run.workers.values():
        if worker.number in run.absent:
            continue
        if hangs := hangs_of(run.folder / f"w{worker.number}"):
            hung = f"The training of {labels.name(worker.number)} hung {many(hangs, 'time')}"
            yield Fault(f"{hung}; if it was only slow, raise bus.stall_timeout_s.", "absence")
        deaths = losses.past_deaths(run, worker.number, worker.number in absent)
        yield from (Fault(sentence, "absence") for sentence in deaths)
        yield from _worker_faults(worker, labels, len(deaths))
        if lost := facts.lost_peers(run, worker):
            until = f", all of them again at {labels.step} {lost.back:,}" if lost.back is not None else ""
            seen = f"{lost.alive} of {lost.peers} peers alive at {labels.step} {lost.step:,}{until}"
            observers.setdefault(seen, []).append(str(worker.number))
    for seen, by in observers.items():
        yield Fault(f"{labels.names(by)} saw {seen}.", "effect")
    if void := facts.void_rounds(run):
        is_stream = run.experiment is not None and run.experiment.mode.traits.streams
        why = "the shared weights differed" if is_stream else f"too few {labels.worker}s answered in time"
        yield Fault(f"{many(void, 'round')} had no effect: {why}.", "effect")


def _events(run: Run) -> Table | None:
    """The events of each worker, counted by period; None if there are none."""
    events = facts.events(run)
    if not events:
        return None
    end_s = max(facts.seconds(run) or 0.0, events[-1].seconds) or 1.0
    rows = {worker: row for row, worker in enumerate(sorted({event.worker for event in events}))}

    counts = Counter[tuple[int, int]]()
    kinds = Counter[str]()
    texts: dict[tuple[int, int], list[str]] = {}
    for event in events:
        cell = rows[event.worker], min(TIME_BINS - 1, max(0, int(TIME_BINS * event.seconds / end_s)))
        counts[cell] += event.count
        kinds[event.kind] += event.count
        texts.setdefault(cell, []).append(with_seat_names(event.text, run.experiment.seats if run.experiment else []))

    matrix = Matrix(
        list(map(Labels.of(run.experiment).short, rows)),
        [duration(end_s * period / TIME_BINS) for period in range(TIME_BINS)],
        counts,
        count,
        tips={
            cell: "; ".join(descriptions[:3]) + ("; …" if descriptions[3:] else "")
            for cell, descriptions in texts.items()
        },
        merge=sum,
    )
    return matrix.table("Events", ", ".join(f"{kind}: {count(number)}" for kind, number in kinds.items()) + ".")


def _worker_faults(worker: WorkerRecord, labels: Labels, deaths: int) -> Iterator[Fault]:
    name = labels.name(worker.number)
    for index, (left, back) in enumerate(worker.restarts):
        sentence = f"{name} restarted: from {labels.step} {left:,} back to {back:,}."
        yield Fault(sentence, "effect" if index < deaths else "absence")
    for first, last, steps in facts.solo_intervals(worker):
        span = f"{labels.step}s {first:,} to {last:,}"
        yield Fault(f"{name} trained alone in {steps:,} of the {span}: all of its peers were gone.", "effect")

    violations = facts.offences(worker)
    banned = facts.banned(worker)
    is_suspicious = bool(banned) or max(violations.values(), default=0) >= MIN_VIOLATIONS
    for reason, messages in worker.dropped.items():
        if messages and (is_suspicious or reason != "gated"):
            yield Fault(f"{name} dropped {many(int(messages), 'message')}: {reason}.")
    if is_suspicious and violations:
        counts = ", ".join(f"{labels.name(peer)} {times:,}" for peer, times in violations.items())
        yield Fault(f"{name} counted violations (too large, not finite or malformed) against {counts}.")
    if banned:
        yield Fault(f"{name} banned {', '.join(map(labels.name, banned))}: its later messages were ignored.")
