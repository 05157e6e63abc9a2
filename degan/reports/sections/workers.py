"""The table of workers: each one's steps, metrics, bytes and speed, or the host that has its records.

Empty columns are omitted.
"""

from collections.abc import Callable, Iterator

from degan.reports.blocks import Block, Cell, Heading, Row, Table
from degan.reports.labels import Labels
from degan.reports.text import DASH, at_step, byte_size, count, metric_label, or_dash, percent, short, word
from degan.storage.runs import facts, losses, metrics, records, state
from degan.storage.runs.facts import WORK
from degan.storage.runs.folder import Run
from degan.storage.runs.records import WorkerRecord

# A title, and a function that returns a worker's cell.
type Column = tuple[str, Callable[[WorkerRecord], Cell | str]]

# The counters that get a column if they are not zero.
COUNTERS = {
    "images": "images",
    "void_rounds": "void rounds",
    "late": "late answers",
    "swaps": "discriminators exchanged",
    "swaps_missed": "missed swaps",
}


def section(run: Run) -> list[Block]:
    """The table, and notes on its metrics."""
    labels = Labels.of(run.experiment)
    heading = Heading(f"{labels.worker.capitalize()}s")
    if not run.workers:
        return [heading, "No worker has written anything yet."]
    primary = facts.primary_metric(run)
    # The organiser has polled only some evaluations, so their first and best values would be wrong.
    names = sorted(facts.meaningful_metrics(run), key=lambda name: name != primary) if run.polled is None else []
    present = [worker for worker in run.workers.values() if worker.number not in run.absent]
    columns = [(title, show) for title, show in _columns(run, names) if any(show(each) != DASH for each in present)]

    rows: list[Row] = []
    for number, worker in run.workers.items():
        first = Cell(labels.name(number), line=number)
        if number in run.absent:
            address = f" ({run.absent[number]})" if run.absent[number] else ""
            rows.append([first, Cell(f"not in this folder{address}", span=len(columns))])
        else:
            rows.append([first, *(show(worker) for _, show in columns)])

    partial_note = (
        f"The records of {run.seen} of {run.size} {labels.worker}s are in this folder; the others' are on their hosts. "
        f"Every value on this page is for the {labels.worker}s that are here."
    )
    if run.experiment is None or run.experiment.security.study is None:
        partial_note += " `degan collect` joins the folders of all hosts."
    table = Table([labels.worker, *(title for title, _ in columns)], rows, css="stacked")
    return [
        heading,
        table,
        partial_note if run.absent else None,
        _bottleneck(run),
        " ".join(_notes(run, names)),
        _time(run),
    ]


def _time(run: Run) -> Table | None:
    """How each worker's wall time divides, and its main causes of waiting."""
    labels = Labels.of(run.experiment)
    rows: list[Row] = []
    # Records without this entry may count saving as evaluation.
    has_saving = any("saving" in facts.time_shares(worker) for worker in run.workers.values())
    entries = [entry for entry in WORK if has_saving or entry != "saving"]
    for number, worker in run.workers.items():
        if shares := facts.time_shares(worker):
            work = [shares.get(entry, 0.0) for entry in entries]
            causes = [f"{labels.cause(entry)} {percent(share)}" for entry, share in facts.waits(shares).items()]
            cells = [*map(percent, [*work, max(0.0, 1 - sum(work))]), ", ".join(causes[:3]) or DASH]
            rows.append([Cell(labels.name(number), line=number), *cells])
    pauses = ["evaluation", "checkpoints"] if has_saving else ["evaluation and checkpoints"]
    head = [labels.worker, "training", "exchange", *pauses, "waiting", "waited for"]
    return Table(head, rows, "Shares of the time", css="stacked") if rows else None


def _bottleneck(run: Run) -> str | None:
    """Name the workers for which data loading is the bottleneck, and the setting to change."""
    advised = {one.number: records.as_finite(one.line.get("advised_num_workers")) for one in run.workers.values()}
    if not (slow := {number: workers for number, workers in advised.items() if workers}):
        return None
    slowest = max(slow, key=lambda number: slow[number])
    share = or_dash(facts.wait_fraction(run.workers[slowest], "data_s"), percent)
    where = Labels.of(run.experiment).name(slowest) + (f" and {len(slow) - 1} more" if len(slow) > 1 else "")
    return (
        f"The data is the bottleneck at {where}: {share} of the training time was waiting for batches. "
        f"Set `data.num_workers` to {count(slow[slowest])}."
    )


def _columns(run: Run, names: list[str]) -> Iterator[Column]:
    step = Labels.of(run.experiment).step
    states = state.worker_states(run)
    lost = {one.worker for one in losses.lost_workers(run)}
    # The status line has the state that all workers share. An organiser has the sites' states in their own table.
    if run.polled is None and (lost or len({one.name for one in states.values()}) > 1):
        yield "state", lambda worker: Cell(states[worker.number].name, css="bad" if worker.number in lost else "")
    yield f"{step}s", lambda worker: or_dash(states[worker.number].saved or worker.step, count)
    for name in names:
        yield from _metric_columns(run, name)
    if not run.is_lone:
        yield "sent", lambda worker: or_dash(worker.last("sent_bytes"), byte_size)
        yield "received", lambda worker: or_dash(worker.last("received_bytes"), byte_size)
    yield f"{step}s/s", lambda worker: DASH if worker.number in lost else or_dash(facts.steps_per_s(worker))
    yield "local steps/s", lambda worker: DASH if worker.number in lost else or_dash(facts.local_rate(worker))
    if not all("spent_s" in worker.line for worker in run.workers.values() if worker.line):
        yield "waiting", lambda worker: or_dash(facts.wait_fraction(worker), percent)
    for key, title in COUNTERS.items():
        if any(worker.last(key) for worker in run.workers.values()):
            yield title, _counter(key)


def _counter(key: str) -> Callable[[WorkerRecord], str]:
    return lambda worker: or_dash(worker.last(key), count)


def _metric_columns(run: Run, name: str) -> Iterator[Column]:
    """A metric's columns: the newest value and, for the primary metric, also the first, the best and the baseline."""
    kind = metrics.kind_of(name)
    is_primary = name == facts.primary_metric(run)
    classes = facts.newest_value(run, metrics.CLASSES) if kind.unit == "classes" else None
    # Metrics with the same display name differ in their number of samples.
    is_unique = sum(word(other) == kind.word for other in facts.metric_names(run)) == 1
    title = kind.word if is_unique else metric_label(name)

    def newest(worker: WorkerRecord) -> Cell | str:
        measure = facts.summarise_metric(run, name, worker.number)
        if measure.last is None:
            return DASH
        measured = [step for step, value in run.measures[name][worker.number].items() if value is not None]
        # A worker that has no line yet, or ends with an evaluation, has logged no later step.
        after = at_step(max(measured), max(*measured, worker.step or 0), Labels.of(run.experiment).step)
        if is_primary and len(run.measures[name][worker.number]) > 1:
            return Cell(short(measure.last), before=or_dash(measure.first), after=after)
        return Cell(short(measure.last) + ("" if classes is None else f" of {short(classes)}"), after=after)

    def best(worker: WorkerRecord) -> str:
        measure = facts.summarise_metric(run, name, worker.number)
        return DASH if measure.best is None else f"{short(measure.best)} ({or_dash(measure.best_step, count)})"

    yield title, newest
    if is_primary and facts.has_curve(run, name):
        yield f"best ({Labels.of(run.experiment).step})", best
    if is_primary:
        floor = facts.floor(run, name)
        yield "floor", lambda worker: or_dash(floor)


def _notes(run: Run, names: list[str]) -> Iterator[str]:
    """What the metrics mean, and their caveats."""
    yield from (kind.note for kind in dict.fromkeys(map(metrics.kind_of, names)) if kind.note)
    with_floor = [name for name in names if name == facts.primary_metric(run) or facts.has_curve(run, name)]
    if any(facts.floor(run, name) is not None for name in with_floor):
        yield "A floor is the value that real samples score."
    if not names:
        return
    for note in filter(None, [facts.evaluator_note(run.experiment), facts.best_note(run), *facts.metric_caveats(run)]):
        # A note that begins with a metric's name keeps the user's spelling, such as mAP.
        yield f"The {note.removeprefix('the ')}." if note.startswith("the ") else f"{note}."
    if searched := facts.copy_search_note(run):
        yield f"{searched.capitalize()}."
    for name in names:
        if doubt := facts.small_test_caveat(run, name):
            yield f"{metric_label(name)} {doubt}, and so does its floor."
