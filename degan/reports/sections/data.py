"""The data of a run: the classes in each worker's shard, and the dataset as each worker loaded it."""

from collections.abc import Iterator, Mapping

from degan.reports.blocks import Block, Fold, Grid, Heading, Table
from degan.reports.labels import Labels
from degan.reports.matrix import Matrix, by_position
from degan.reports.sections.tolerant import as_list, as_map
from degan.reports.text import DASH, count
from degan.storage.runs.folder import Run, Shards
from degan.storage.runs.records import as_finite
from degan.utils.grouping import grouped


def section(run: Run) -> list[Block]:
    """The shards, and each distinct data record, expanded if it has warnings or skipped files."""
    if not run.shards and not run.data:
        return []
    labels = Labels.of(run.experiment)
    if run.experiment is not None and run.experiment.is_script:
        # A script reports only its number of training samples.
        rows = [
            (labels.name(worker), count(sum(_counts(one, "train"))), _digest(run, worker))
            for worker, one in sorted(run.data.items())
        ]
        return [Heading("Data"), Table(["", "training samples", "digest of the files in data.root"], rows)]

    records = {worker: record | {"digest": _digest(run, worker)} for worker, record in run.data.items()}

    # The same data may lie in different folders on two hosts.
    workers_by_data = grouped((repr({**record, "root": ""}), worker) for worker, record in sorted(records.items()))

    blocks: list[Block] = [Heading("Data"), _shards(run.shards, labels) if run.shards else None]
    for workers in workers_by_data.values():
        record = records[workers[0]]
        loaded_by = labels.names(workers) if len(workers_by_data) > 1 or labels.seats else "the workers"
        tables = Grid([Table([], list(_summary_rows(record))), _class_counts(record)], "wide")
        has_problems = bool(record.get("left_out") or record.get("warnings"))
        blocks.append(Fold(f"The dataset as found by {loaded_by}", [tables], is_open=has_problems))
    return blocks


def _digest(run: Run, worker: int) -> str:
    contents = run.contents.get(worker)
    return (
        str(contents) if contents and contents.digest == run.digest_of(worker) else run.digest_of(worker) or "unknown"
    )


def _shards(shards: Shards, labels: Labels) -> Table | None:
    if len(shards.classes) == 1:
        rows = [(labels.name(worker), count(row[0]) if row else DASH) for worker, row in enumerate(shards.counts)]
        return Table([labels.worker, "training samples"], rows)
    names = [
        labels.short(worker) + (f" ({count(sum(row))})" if row else "") for worker, row in enumerate(shards.counts)
    ]
    aside = f"Training samples of each class in each {labels.worker}'s shard; the total is in brackets."
    if not all(shards.counts):
        aside += f" An empty row's counts are on that {labels.worker}'s host."
    matrix = Matrix(names, shards.classes, by_position(shards.counts), count, merge=sum)
    return matrix.table(f"Classes by {labels.worker}", aside)


def _counts(record: Mapping[str, object], part: str) -> list[float]:
    return [as_finite(value) or 0.0 for value in as_list(record.get(part))]


def _summary_rows(record: Mapping[str, object]) -> Iterator[tuple[str, str]]:
    """The rows of a data record. It may be damaged or of another version, so unreadable fields are skipped."""
    training, test = (count(sum(_counts(record, part))) for part in ("train", "test"))
    yield "data", f"{record.get('data', '')} {record.get('root', '')}".strip()
    yield "samples", f"{training} training, {test} test; classes: {count(len(as_list(record.get('classes'))))}"
    if record.get("channels"):
        sizes = dict.fromkeys(" x ".join(map(str, as_list(size))) for size in as_list(record.get("sizes")))
        yield "images", f"{' to '.join(sizes)} pixels, channels: {record['channels']}"
    for name in ("parts", "values", "digest"):
        if record.get(name):
            yield name, str(record[name])
    for reason, details in as_map(record.get("left_out")).items():
        match details:
            case [files, example]:
                yield "left out", f"{files} {reason} ({example})"
    for warning in as_list(record.get("warnings")):
        yield "warning", str(warning)


def _class_counts(record: Mapping[str, object]) -> Table | None:
    classes = [str(name) for name in as_list(record.get("classes"))]
    counts = by_position([_counts(record, part)[: len(classes)] for part in ("train", "test")])
    return Matrix(["training", "test"], classes, counts, count, merge=sum).table("Samples of each class")
