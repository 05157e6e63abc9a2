"""Runs a comparison: tunes each entry with the same budget and trials, then runs its best settings on all seeds.

The trials use a separate seed, so that the results have no selection bias. Then come the controls: for each of
the user's algorithms, each baseline of its family runs once more, with that algorithm's rate and settings. A copy of a
baseline equals its control, whatever its name and its defaults are.
"""

from __future__ import annotations

import functools
import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch

from degan import user_code
from degan.data.sources import dataset, load
from degan.errors import UsageError
from degan.metrics import classifier, held_out
from degan.research.arena import processes, provenance, variants
from degan.research.arena.budget import Work
from degan.research.arena.cells import ArenaCell, CellResult
from degan.research.arena.conditions import Conditions
from degan.research.arena.entries import Contestant
from degan.research.arena.processes import Job
from degan.research.arena.simulation import Simulator
from degan.research.arena.standings import Standing, tuned
from degan.research.arena.tuning import Search, TrialSettings
from degan.research.arena.world.custom_state import CustomState, modules_of
from degan.runtime import dispatch
from degan.runtime.driver import class_of
from degan.runtime.rehearsal import batches_a_step, rehearse
from degan.runtime.unshared import as_run
from degan.settings import code_option
from degan.settings.graph import graph_of
from degan.settings.schema.modes.federated import Federated
from degan.storage.runs.metrics import UTILITY, kind_of
from degan.training.random_generators import seeded
from degan.utils import forking
from degan.utils.seeds import libraries_seeded

# Added to the task's seed for the trials.
TUNING = 1_000_000
# How often a run is measured; a GAN's metric costs far more.
POINTS, GAN_POINTS = 20, 5

Log = Callable[[str], None]


class ContestPlan(NamedTuple):
    """How a comparison is run.

    Attributes:
        factors: the multipliers of the task's learning rates, ascending.
        trials: the maximum number of tuning runs of an entry.
        measure: the measure by which the entries are tuned and ranked.
        at_once: the number of parallel runs.
    """

    factors: Sequence[float]
    trials: int
    seeds: int
    measure: str
    at_once: int


class Contest:
    """Runs the cells of several entries on one task.

    Args:
        budget: the budget of each run.
        points: how often a run is measured; None for the default.
        words: the command line, from which a new process builds the same contest.

    Raises:
        UsageError: the data cannot be read, or an algorithm fails in its rehearsal.
    """

    def __init__(
        self,
        entries: Sequence[Contestant],
        conditions: Conditions,
        budget: Work,
        points: int | None,
        words: Sequence[str],
    ):
        self._entries, self._conditions, self._budget, self._words = entries, conditions, budget, words
        self._descriptors = forking.descriptors()
        # More threads would sum in another order, and do not survive a fork.
        torch.set_num_threads(1)
        settings = entries[0].settings
        self._points = points or (GAN_POINTS if settings.classifier is None else POINTS)
        # For each `--code` file, the files that it depends on.
        self._files: dict[str | None, set[Path]] = {entry.code: set() for entry in entries}
        self._code: str | None = None
        self._use(entries[0].code)

        if settings.data.site_roots:
            raise UsageError("data.root: the arena splits one dataset; give one folder, and a data.split")
        data_set = dataset(settings.data)
        summary = data_set.record(settings.data.name)
        valid = data_set.valid and data_set.valid.resized(settings.image_size)
        held_out.check(settings, summary)
        self._source = load(settings.data, settings.image_size, "train")
        # The samples of the user's dataset may be random.
        with seeded(0), libraries_seeded(0):
            data: tuple[str, ...] = (
                summary.digest,
                self._source.digest(),
                load(settings.data, settings.image_size, "test").digest(),
            )
            data += () if valid is None else (valid.digest(),)
        # Record the files that building the networks reads, such as pretrained weights.
        with provenance.recording(self._files[self._code] if self._code else set()):
            self._simulator = Simulator(settings, self._source, valid)
        weights = provenance.of_weights(self._simulator.learner.modules.values())

        self._built: dict[tuple[int, TrialSettings], ArenaCell] = {}
        self._spaces = [self._search_space(number) for number in range(len(entries))]
        self._files = {code: provenance.with_imports(files) for code, files in self._files.items()}
        self._sources = {
            code: " ".join([provenance.of_degan(), *data, weights, provenance.of_code(files)])
            for code, files in self._files.items()
        }

    def ranks_by_share(self) -> bool:
        """Whether the ranking metric is known to be between 0 and 1."""
        # A GAN's first measurement may train a classifier, after which there can be no forks.
        return self._entries[0].settings.classifier is not None and kind_of(self._simulator.metric).unit == "share"

    def _use(self, code: str | None) -> None:
        if code is None or code == self._code:
            return
        files = self._files[code]
        files |= provenance.with_imports([Path(code)])
        # Each file gets its local modules as they are on disk, and `recording` sees them again.
        for name in modules_of(files | provenance.recorded()):
            del sys.modules[name]
        with provenance.recording(files):
            user_code.use(code)
        parts = [name for name in code_option.TASK if callable(user_code.optional(name))]
        if parts and len(self._files.keys() - {None}) > 1:
            raise UsageError(f"{code} has its own {parts[0]}, which all must share; put all algorithms into this file")
        files |= provenance.with_imports(files)
        self._code = code

    # --- cells --------------------------------------------------------------------------------

    def _search_space(self, number: int) -> dict[str, list[Any]]:
        """Rehearse an entry; returns the values to try, by the keys that the user has not set. Raises UsageError."""
        entry = self._entries[number]
        self._use(entry.code)
        with provenance.recording(self._files[entry.code] if entry.settings.mode.is_own else set()):
            self._template(number, TrialSettings(1.0))
        declared = class_of(entry.settings).search_space
        where = f"{entry.settings.mode.algorithm}.search_space"
        if not isinstance(declared, Mapping) or not all(isinstance(one, list | tuple) for one in declared.values()):
            raise UsageError(f'{where}: expected a list of values for each setting, as {{"local_steps": [1, 5, 20]}}')

        space = {}
        for name, values in declared.items():
            key = f"mode.{name}"
            if any(f"{name}.".startswith(f"{one}.") or one.startswith(f"{name}.") for one in entry.given):
                continue
            try:
                variants.value_at(entry.settings, key)
                for value in values if entry.settings.mode.is_own else ():
                    variants.chosen(entry.settings, TrialSettings(1.0).with_values({key: value}))
            except AttributeError:
                if entry.settings.mode.is_own:
                    known = ", ".join(entry.settings.mode.__struct_fields__)
                    raise UsageError(f"{where}: {name} is not a setting; there are {known}") from None
            except (UsageError, TypeError) as error:
                raise UsageError(f"{where}: {error}") from None
            else:
                space[key] = list(values)
        return space

    def _template(self, number: int, choice: TrialSettings) -> ArenaCell:
        """Build an entry's cell for the settings `choice`, without seed and source digests. Raises UsageError."""
        if (number, choice) in self._built:
            return self._built[number, choice]
        entry = self._entries[number]
        self._use(entry.code)
        settings = variants.chosen(entry.settings, choice)
        dispatch.check(settings)
        with CustomState(self._files[entry.code]).untouched():
            batches_per_step = batches_a_step(settings, self._simulator.learner) or 1
        if isinstance(mode := settings.mode, Federated) and mode.local_time_s:
            batches_per_step *= math.ceil(mode.local_time_s * self._conditions.speed.at(0.5)) / mode.local_steps
        settings = variants.with_steps(settings, max(1, math.floor(self._budget.batches / batches_per_step)))
        # The edges of a graph may be in a file.
        edges = graph_of(settings).digest if hasattr(mode, "graph") else ""
        rate = choice.factor * self._simulator.learner.rate
        cell = ArenaCell(entry.label, settings, entry.code, self._conditions, self._budget, self._points, edges, rate)
        self._built[number, choice] = cell
        return cell

    def _is_valid(self, number: int, choice: TrialSettings) -> bool:
        try:
            self._template(number, choice)
        except UsageError:
            return False
        return True

    def _cell_of(self, job: Job) -> ArenaCell:
        cell = self._template(job.entry, TrialSettings(job.factor, job.changes))
        return cell._replace(
            settings=msgspec.structs.replace(cell.settings, seed=job.seed),
            points=1 if job.is_trial else cell.points,
            sources=f"{self._sources[cell.code]} {cell.sources}",
        )

    # --- the comparison -----------------------------------------------------------------------

    def run(self, folder: Path, plan: ContestPlan, log: Log) -> list[Standing]:
        """Simulate the cells that the folder lacks. Raises UsageError: an algorithm fails."""
        searches = self._tune(folder, plan, log)
        rows = self._on_all_seeds(folder, plan, "seeds", list(enumerate(one.best for one in searches)), log)
        edges = (plan.factors[0], plan.factors[-1]) if len(plan.factors) > 1 else ()
        rows = [
            row._replace(
                is_at_edge=search.best.factor in edges,
                shown=tuple(dict.fromkeys([*(key.removeprefix("mode.") for key in space), *entry.given])),
                trials=len(search.costs),
                untried=tuple(key.removeprefix("mode.") for key in search.untried),
            )
            for row, search, space, entry in zip(rows, searches, self._spaces, self._entries, strict=True)
        ]

        pairs = list(self._controls(rows, searches))
        controls = self._on_all_seeds(folder, plan, "controls", [(number, one) for number, _, one in pairs], log)
        for (number, challenger, _), control in zip(pairs, controls, strict=True):
            cell = control.cell._replace(label=f"{control.cell.label}@{challenger}")
            rows.append(control._replace(cell=cell, shown=rows[number].shown, control_of=challenger))
        return rows

    def _tune(self, folder: Path, plan: ContestPlan, log: Log) -> list[Search]:
        searches = []
        for number, (entry, space) in enumerate(zip(self._entries, self._spaces, strict=True)):
            defaults = {key: variants.value_at(entry.settings, key) for key in space}
            is_valid = functools.partial(self._is_valid, number)
            searches.append(Search(plan.factors, defaults, space, plan.trials, is_valid))
        seed = self._entries[0].settings.seed + TUNING
        while proposals := [(number, choice) for number, search in enumerate(searches) for choice in search.ask()]:
            jobs = [Job(number, choice.factor, seed, "", choice.changes, is_trial=True) for number, choice in proposals]
            results = self._fill(folder, jobs, "trials", plan.at_once, log)
            for (number, choice), result in zip(proposals, results, strict=True):
                searches[number].tell(choice, tuned(result, plan.measure))
        return searches

    def _controls(self, rows: list[Standing], searches: list[Search]) -> Iterator[tuple[int, str, TrialSettings]]:
        """Yield for each control its baseline's index, the label of the user's algorithm, and its settings."""
        for challenger, its_search in zip(rows, searches, strict=True):
            theirs = challenger.cell.settings
            for number, (row, search) in enumerate(zip(rows, searches, strict=True)) if theirs.mode.is_own else ():
                ours = row.cell.settings
                if ours.mode.is_own or variants.family(ours) is not variants.family(theirs):
                    continue
                choice = search.best._replace(factor=its_search.best.factor)
                choice = choice.with_values(variants.borrowed(ours, theirs))
                if hasattr(ours.mode, "local_steps"):
                    choice = choice.with_values({"mode.local_steps": self._batches_an_exchange(challenger.cell)})
                if self._is_valid(number, choice) and self._template(number, choice).settings != ours:
                    yield number, challenger.cell.label, choice

    def _batches_an_exchange(self, cell: ArenaCell) -> int:
        """The batches per exchange that an algorithm actually uses; it may have a custom loop instead of `train`."""
        self._use(cell.code)
        learner = self._simulator.learner
        with CustomState(self._files[cell.code]).untouched():
            exchanges = rehearse(as_run(cell.settings, learner), learner).exchanges
            return max(1, round(batches_a_step(cell.settings, learner) / max(1, exchanges)))

    def _on_all_seeds(
        self, folder: Path, plan: ContestPlan, stage: str, choices: list[tuple[int, TrialSettings]], log: Log
    ) -> list[Standing]:
        """Run each (entry index, settings) pair on all seeds; returns one row per pair."""
        first = self._entries[0].settings.seed
        seeds = range(first, first + plan.seeds)
        jobs = [Job(number, choice.factor, seed, "", choice.changes) for number, choice in choices for seed in seeds]
        results = self._fill(folder, jobs, stage, plan.at_once, log) if jobs else []
        return [
            Standing(self._cell_of(jobs[start]), results[start : start + plan.seeds])
            for start in range(0, len(jobs), plan.seeds)
        ]

    # --- jobs ---------------------------------------------------------------------------------

    def work(self, job: Job) -> None:
        """Simulate a cell, and write its file. Raises UsageError."""
        cell = self._cell_of(job)
        folder = Path(job.path).parent
        if cell.path(folder) != Path(job.path):
            raise UsageError(f"{cell.label}: its code or data changed during the comparison; run the command again")
        self._use(cell.code)
        cell.write(folder, self._simulator.run(cell, self._files[cell.code]))

    def _fill(self, folder: Path, jobs: list[Job], stage: str, at_once: int, log: Log) -> list[CellResult]:
        """Run the jobs that have no valid stored result, and return all results. The jobs have no paths yet."""
        jobs = [job._replace(path=str(self._cell_of(job).path(folder))) for job in jobs]
        distinct = list({job.path: job for job in jobs}.values())
        stored = [(job, self._cell_of(job).read(folder)) for job in distinct]
        missing = [job for job, result in stored if result is None or not provenance.are_unchanged(result.reads)]
        kept = len(distinct) - len(missing)
        log(f"{stage}: {len(distinct)} runs, {kept} of them finished before")

        for count, job in enumerate(self._do(missing, at_once, log), start=kept + 1):
            cell = self._cell_of(job)
            log(f"{stage}: {count} of {len(distinct)}: {cell.label}, rate {cell.rate:.3g}, seed {cell.settings.seed}")
        results = [result for job in jobs if (result := self._cell_of(job).read(folder))]
        if len(results) < len(jobs):
            raise UsageError(f"{folder}: a finished run has been removed meanwhile; run the command again")
        return results

    def _do(self, jobs: list[Job], at_once: int, log: Log) -> Iterator[Job]:
        """Do the jobs, and yield each when it is done."""
        # Several processes would compete for one GPU's memory.
        if at_once == 1 or not jobs or self._simulator.device.type != "cpu":
            for job in jobs:
                self.work(job)
                yield job
        elif reason := self._prepare_forks():
            log(f"each of {min(at_once, len(jobs))} processes loads the libraries and the data itself: {reason}")
            yield from processes.in_new_processes(self._words, jobs, at_once)
        else:
            yield from processes.in_forks(self.work, jobs, at_once)

    def _prepare_forks(self) -> str:
        """Load what all forks will share; returns why forking is unsafe, or ""."""
        if not sys.platform.startswith("linux"):
            return "only Linux can fork safely"
        if not forking.why_not_forked(self._descriptors):
            settings = self._entries[0].settings
            if settings.classifier is None and UTILITY.setting not in settings.run.metrics:
                # The evaluator then finds the classifier cached, and this process runs no backward pass.
                forking.in_fork(lambda: classifier.obtain(self._source), processes.COMMAND)
            _ = self._simulator.metric
        reason = forking.why_not_forked(self._descriptors)
        return reason and f"this one {reason}"
