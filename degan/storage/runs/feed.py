"""Reads a run's growing stats.jsonl and metrics.jsonl into records; all readers use it."""

from pathlib import Path

from degan.storage.runs import thinning
from degan.storage.runs.lines import Tail, last_bytes, parse, sample_lines
from degan.storage.runs.records import Records, WorkerRecord

# `skip_to_end` reads this many lines in addition to the newest `thinning.KEEP_NEWEST` steps.
SPARE_LINES = 10


class RecordFeed:
    """Keeps `records` in sync with the log files. If a file is replaced, its records are rebuilt.

    Args:
        metrics: the reader of the run's metrics.jsonl.
    """

    def __init__(self, metrics: Tail) -> None:
        self.records = Records()
        self.stats: dict[int, Tail] = {}
        self._metrics = metrics

    def follow(self, worker: int, stats: Tail) -> None:
        self.stats[worker] = stats
        self.records.workers[worker] = WorkerRecord(worker)

    def skip_to_end(self, worker: int, log_every: int) -> None:
        """Skip all but the last lines of a worker, unless it has restarted.

        Counters reset when a run resumes, so the totals then need every line. To detect a reset, lines are sampled at
        geometrically growing offsets: a steadily growing counter needs as long again to regain its earlier value, so
        at least one sample shows the drop.
        """
        tail = self.stats[worker]
        start, last = last_bytes(tail.path, thinning.KEEP_NEWEST // max(1, log_every) + SPARE_LINES)
        if start < len(last):
            # The file is short, so sampling it would take as long as reading every line.
            return
        checked = WorkerRecord(worker)
        last_lines = parse(last)[0]
        for line in (*sample_lines(tail.path, start), *last_lines[:1], *last_lines[-1:]):
            checked.add(line)
        if not checked.has_restarted:
            tail.offset = start

    def update(self, is_ended: bool = False) -> None:
        """Read the new lines.

        Args:
            is_ended: see `Tail.batches`.
        """
        for number, tail in self.stats.items():
            self._read_stats(number, tail, is_ended)
            if not (worker := self.records.workers[number]).is_exact:
                self.records.workers[number] = WorkerRecord(number, foreseen=worker.restarts)
                tail.rewind()
                self._read_stats(number, tail, is_ended)

        generation = self._metrics.generation
        for lines in self._metrics.batches(is_ended):
            if self._metrics.generation > generation:
                generation = self._metrics.generation
                self.records.measures.clear()
                self.records.lists.clear()
                self.records.best_steps.clear()
                self.records.details.clear()
            self._metrics.unreadable += sum(not self.records.add_metric(line) for line in lines)

    @property
    def unreadable(self) -> dict[Path, int]:
        """By file, the number of lines that were not JSON objects or had no step; files without any are omitted."""
        return {tail.path: tail.unreadable for tail in (*self.stats.values(), self._metrics) if tail.unreadable}

    def _read_stats(self, number: int, tail: Tail, is_ended: bool) -> None:
        generation = tail.generation
        for lines in tail.batches(is_ended):
            if tail.generation > generation:
                generation = tail.generation
                self.records.workers[number] = WorkerRecord(number)
            worker = self.records.workers[number]
            tail.unreadable += sum(not worker.add(line) for line in lines)
