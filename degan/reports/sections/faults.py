"""The faults of a run: silent workers, restarts, dropped messages, violations, void rounds, unreadable lines."""

from collections import Counter
from collections.abc import Iterator

from degan.reports.blocks import Alert, Block, Heading, Table
from degan.reports.labels import Labels
from degan.reports.matrix import Matrix
from degan.reports.text import count, many
from degan.settings.seats import with_seat_names
from degan.storage.runs import facts, final_weights, state, undrawn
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


def section(run: Run) -> list[Block]:
    """A sentence for each fault, and the events over time."""
    lines = list(fault_sentences(run))
    if len(lines) > MAX_LINES:
        lines[MAX_LINES:] = [f"And {count(len(lines) - MAX_LINES)} more."]
    lines += [f"{file}: {many(number, 'line')} could not be read." for file, number in run.unreadable.items()]
    none = "None: no message dropped, no worker lost, no restart."
    return [Heading("Faults"), Alert(lines) if lines else none, _events(run)]


def fault_sentences(run: Run) -> Iterator[str]:
    """Yield a sentence for each worker fault, lost peer and void round."""
    if difference := final_weights.disagreement(run.folder):
        yield f"There is no joint model: {difference}."
    reached = facts.steps(run) or 0
    behind = facts.lagging_workers(run)
    present = [worker for worker in run.workers.values() if worker.number not in run.absent]
    labels = Labels.of(run.experiment)
    for gap in undrawn.merged(gap for worker in present for gap in undrawn.read(run.folder / f"w{worker.number}")):
        if gap.last >= reached:
            yield f"Nobody has drawn {gap.what} since {labels.step} {gap.first:,}."
        else:
            yield f"Nobody drew {gap.what} in {labels.step}s {gap.first:,} to {gap.last:,}."
    observers: dict[str, list[str]] = {}
    for worker in present:
        name = labels.name(worker.number)
        # A lagging worker that is still training is slow, not faulty.
        if (not worker.lines or worker.number in behind) and state.worker_state(run, worker.number) != "training":
            ended = f"{name} wrote its last line at {labels.step} {worker.step or 0:,}; another reached {reached:,}."
            yield ended if worker.lines else f"{name} wrote no statistics in this folder."
        if hangs := hangs_of(run.folder / f"w{worker.number}"):
            yield f"The training of {name} hung {many(hangs, 'time')}; if it was only slow, raise bus.stall_timeout_s."
        yield from _worker_faults(worker, labels)
        if lost := facts.lost_peers(run, worker):
            until = f", all of them again at {labels.step} {lost.back:,}" if lost.back is not None else ""
            seen = f"{lost.alive} of {lost.peers} peers alive at {labels.step} {lost.step:,}{until}"
            observers.setdefault(seen, []).append(str(worker.number))
    for seen, by in observers.items():
        yield f"{labels.names(by)} saw {seen}."
    if void := facts.void_rounds(run):
        is_stream = run.experiment is not None and run.experiment.mode.traits.streams
        why = "the shared weights differed" if is_stream else f"too few {labels.worker}s answered in time"
        yield f"{many(void, 'round')} had no effect: {why}."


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


def _worker_faults(worker: WorkerRecord, labels: Labels) -> Iterator[str]:
    name = labels.name(worker.number)
    for left, back in worker.restarts:
        yield f"{name} restarted: from {labels.step} {left:,} back to {back:,}."
    for first, last, steps in facts.solo_intervals(worker):
        span = f"{labels.step}s {first:,} to {last:,}"
        yield f"{name} trained alone in {steps:,} of the {span}: all of its peers were gone."

    violations = facts.offences(worker)
    banned = facts.banned(worker)
    is_suspicious = bool(banned) or max(violations.values(), default=0) >= MIN_VIOLATIONS
    for reason, messages in worker.dropped.items():
        if messages and (is_suspicious or reason != "gated"):
            yield f"{name} dropped {many(int(messages), 'message')}: {reason}."
    if is_suspicious and violations:
        counts = ", ".join(f"{labels.name(peer)} {times:,}" for peer, times in violations.items())
        yield f"{name} counted violations (too large, not finite or malformed) against {counts}."
    if banned:
        yield f"{name} banned {', '.join(map(labels.name, banned))}: its later messages were ignored."
