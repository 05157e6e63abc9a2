"""Runs a comparison: tunes each entry with the same budget and trials, then runs its best settings on all seeds.

The trials use a separate seed, so that the results have no selection bias. Then come the controls: for each of
the user's algorithms, each baseline of its family runs once more, with that algorithm's rate and settings. A copy of a
baseline equals its control, whatever its name and its defaults are.
"""

import functools
import math
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import torch

from degan import assemble, user_code
from degan.core.runtime.unshared import effective_settings
from degan.datasets import dataset, load
from degan.errors import UsageError
from degan.features.arena import processes, provenance, variants
from degan.features.arena.budget import Work
from degan.features.arena.cells import ArenaCell, CellResult
from degan.features.arena.conditions import Conditions
from degan.features.arena.entries import Contestant
from degan.features.arena.processes import Job
from degan.features.arena.simulation import Simulator
from degan.features.arena.standings import Standing, tuning_cost
from degan.features.arena.tuning import Search, TrialSettings
from degan.features.arena.world.custom_state import CustomState, modules_of
from degan.metrics import feature_classifier, held_out
from degan.parsing import hook_names
from degan.settings.graph import graph_of
from degan.settings.schema.modes.optional import optional_settings
from degan.storage.runs.metrics import UTILITY, kind_of
from degan.training.device.random_generators import seeded
from degan.utils import forking
from degan.utils.pacing import Pacer
from degan.utils.seeds import libraries_seeded

# Added to the task's seed for the trials.
TUNING_SEED_OFFSET = 1_000_000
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
        self._entries, self._conditions, self._budget, self._argv = entries, conditions, budget, words
        self._descriptors = forking.descriptors()
        # More threads would sum in another order, and do not survive a fork.
        torch.set_num_threads(1)
        settings = entries[0].settings
        self._points = points or (GAN_POINTS if settings.classifier is None else POINTS)
        # For each `--code` file, the files that it depends on.
        self._files: dict[str | None, set[Path]] = {entry.code: set() for entry in entries}
        self._code: str | None = None
        self._load_code(entries[0].code)

        if settings.data.site_roots:
            raise UsageError("data.root: the arena splits one dataset; give one folder, and a data.split")
        data_set = dataset(settings.data)
        summary = data_set.record(settings.data.name)
        valid = data_set.valid and data_set.valid.resized(settings.image_size)
        held_out.check(settings, summary)
        self._source = load(settings.data, settings.image_size, "train")
        # The samples of the user's dataset may be random.
        with seeded(0), libraries_seeded(0):
            data_digests: tuple[str, ...] = (
                summary.digest,
                self._source.digest(),
                load(settings.data, settings.image_size, "test").digest(),
            )
            data_digests += () if valid is None else (valid.digest(),)
        # Record the files that building the networks reads, such as pretrained weights.
        with provenance.recording(self._files[self._code] if self._code else set()):
            self._simulator = Simulator(settings, self._source, valid)
        networks = self._simulator.learner.modules.values()
        weights = provenance.tensors_digest(tensor for one in networks for tensor in one.state_dict().values())

        self._templates: dict[tuple[int, TrialSettings], ArenaCell] = {}
        self._search_spaces = [self._search_space(index) for index in range(len(entries))]
        self._files = {code: provenance.with_imports(files) for code, files in self._files.items()}
        self._source_digests = {
            code: " ".join([provenance.degan_digest(), *data_digests, weights, provenance.code_digest(files)])
            for code, files in self._files.items()
        }

    def is_metric_fraction(self) -> bool:
        """Whether the ranking metric is known to be between 0 and 1."""
        # A GAN's first measurement may train a classifier, after which there can be no forks.
        return self._entries[0].settings.classifier is not None and kind_of(self._simulator.metric).unit == "share"

    def _load_code(self, code: str | None) -> None:
        if code is None or code == self._code:
            return
        files = self._files[code]
        files |= provenance.with_imports([Path(code)])
        # Each file gets its local modules as they are on disk, and `recording` sees them again.
        for name in modules_of(files | provenance.recorded_files()):
            del sys.modules[name]
        with provenance.recording(files):
            user_code.use(code)
        hooks = [name for name in hook_names.TASK if callable(user_code.optional_part(name))]
        if hooks and len(self._files.keys() - {None}) > 1:
            raise UsageError(f"{code} has its own {hooks[0]}, which all must share; put all algorithms into this file")
        files |= provenance.with_imports(files)
        self._code = code

    # --- cells --------------------------------------------------------------------------------

    def _search_space(self, index: int) -> dict[str, list[Any]]:
        """Rehearse an entry; returns the values to try, by the keys that the user has not set. Raises UsageError."""
        entry = self._entries[index]
        self._load_code(entry.code)
        with provenance.recording(self._files[entry.code] if entry.settings.mode.is_own else set()):
            self._template(index, TrialSettings(1.0))
        declared = assemble.algorithm_class(entry.settings.mode).search_space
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
                    variants.apply_trial(entry.settings, TrialSettings(1.0).with_values({key: value}))
            except AttributeError:
                if entry.settings.mode.is_own:
                    known = ", ".join(entry.settings.mode.__struct_fields__)
                    raise UsageError(f"{where}: {name} is not a setting; there are {known}") from None
            except (UsageError, TypeError) as error:
                raise UsageError(f"{where}: {error}") from None
            else:
                space[key] = list(values)
        return space

    def _template(self, index: int, choice: TrialSettings) -> ArenaCell:
        """Build an entry's cell for the settings `choice`, without seed and source digests. Raises UsageError."""
        if (index, choice) in self._templates:
            return self._templates[index, choice]
        entry = self._entries[index]
        self._load_code(entry.code)
        settings = variants.apply_trial(entry.settings, choice)
        assemble.check(settings)
        with CustomState(self._files[entry.code]).isolated():
            batches_per_step = assemble.batches_a_step(settings, self._simulator.learner) or 1
        options = optional_settings(mode := settings.mode)
        if options.local_time_s:
            batches_per_step *= math.ceil(options.local_time_s * self._conditions.speed.at(0.5)) / options.local_steps
        settings = variants.with_steps(settings, max(1, math.floor(self._budget.batches / batches_per_step)))
        # The edges of a graph may be in a file.
        edges = graph_of(settings).digest if hasattr(mode, "graph") else ""
        rate = choice.factor * self._simulator.learner.rate
        cell = ArenaCell(entry.label, settings, entry.code, self._conditions, self._budget, self._points, edges, rate)
        self._templates[index, choice] = cell
        return cell

    def _is_valid(self, index: int, choice: TrialSettings) -> bool:
        try:
            self._template(index, choice)
        except UsageError:
            return False
        return True

    def _cell_of(self, job: Job) -> ArenaCell:
        cell = self._template(job.entry, TrialSettings(job.factor, job.changes))
        return cell._replace(
            settings=msgspec.structs.replace(cell.settings, seed=job.seed),
            points=1 if job.is_trial else cell.points,
            sources=f"{self._source_digests[cell.code]} {cell.sources}",
        )

    # --- the comparison -----------------------------------------------------------------------

    def run(self, folder: Path, plan: ContestPlan, log: Log) -> list[Standing]:
        """Simulate the cells that the folder lacks. Raises UsageError: an algorithm fails."""
        searches = self._tune(folder, plan, log)
        rows = self._run_all_seeds(folder, plan, "seeds", list(enumerate(one.best for one in searches)), log)
        edges = (plan.factors[0], plan.factors[-1]) if len(plan.factors) > 1 else ()
        rows = [
            row._replace(
                is_at_edge=search.best.factor in edges,
                shown=tuple(dict.fromkeys([*(key.removeprefix("mode.") for key in space), *entry.given])),
                trials=len(search.costs),
                untried=tuple(key.removeprefix("mode.") for key in search.untried),
            )
            for row, search, space, entry in zip(rows, searches, self._search_spaces, self._entries, strict=True)
        ]

        pairs = list(self._controls(rows, searches))
        controls = self._run_all_seeds(folder, plan, "controls", [(index, one) for index, _, one in pairs], log)
        for (index, challenger, _), control in zip(pairs, controls, strict=True):
            cell = control.cell._replace(label=f"{control.cell.label}@{challenger}")
            rows.append(control._replace(cell=cell, shown=rows[index].shown, control_of=challenger))
        return rows

    def _tune(self, folder: Path, plan: ContestPlan, log: Log) -> list[Search]:
        searches = []
        for index, (entry, space) in enumerate(zip(self._entries, self._search_spaces, strict=True)):
            defaults = {key: variants.value_at(entry.settings, key) for key in space}
            is_valid = functools.partial(self._is_valid, index)
            searches.append(Search(plan.factors, defaults, space, plan.trials, is_valid))
        seed = self._entries[0].settings.seed + TUNING_SEED_OFFSET
        while proposals := [(index, choice) for index, search in enumerate(searches) for choice in search.ask()]:
            jobs = [Job(index, choice.factor, seed, "", choice.changes, is_trial=True) for index, choice in proposals]
            results = self._run_missing(folder, jobs, "trials", plan.at_once, log)
            for (index, choice), result in zip(proposals, results, strict=True):
                searches[index].tell(choice, tuning_cost(result, plan.measure))
        return searches

    def _controls(self, rows: list[Standing], searches: list[Search]) -> Iterator[tuple[int, str, TrialSettings]]:
        """Yield for each control its baseline's index, the label of the user's algorithm, and its settings."""
        for challenger, challenger_search in zip(rows, searches, strict=True):
            theirs = challenger.cell.settings
            for index, (row, search) in enumerate(zip(rows, searches, strict=True)) if theirs.mode.is_own else ():
                ours = row.cell.settings
                if ours.mode.is_own or variants.family_of(ours) is not variants.family_of(theirs):
                    continue
                choice = search.best._replace(factor=challenger_search.best.factor)
                choice = choice.with_values(variants.control_settings(ours, theirs))
                if hasattr(ours.mode, "local_steps"):
                    choice = choice.with_values({"mode.local_steps": self._batches_per_exchange(challenger.cell)})
                if self._is_valid(index, choice) and self._template(index, choice).settings != ours:
                    yield index, challenger.cell.label, choice

    def _batches_per_exchange(self, cell: ArenaCell) -> int:
        """The batches per exchange that an algorithm actually uses; it may have a custom loop instead of `train`."""
        self._load_code(cell.code)
        learner = self._simulator.learner
        with CustomState(self._files[cell.code]).isolated():
            exchanges = assemble.program_of(effective_settings(cell.settings, learner)).rehearse(learner).exchanges
            return max(1, round(assemble.batches_a_step(cell.settings, learner) / max(1, exchanges)))

    def _run_all_seeds(
        self, folder: Path, plan: ContestPlan, stage: str, choices: list[tuple[int, TrialSettings]], log: Log
    ) -> list[Standing]:
        """Run each (entry index, settings) pair on all seeds; returns one row per pair."""
        first = self._entries[0].settings.seed
        seeds = range(first, first + plan.seeds)
        jobs = [Job(index, choice.factor, seed, "", choice.changes) for index, choice in choices for seed in seeds]
        results = self._run_missing(folder, jobs, stage, plan.at_once, log) if jobs else []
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
        self._load_code(cell.code)
        cell.write(folder, self._simulator.run(cell, self._files[cell.code]))

    def _run_missing(self, folder: Path, jobs: list[Job], stage: str, parallel: int, log: Log) -> list[CellResult]:
        """Run the jobs that have no valid stored result, and return all results. The jobs have no paths yet."""
        jobs = [job._replace(path=str(self._cell_of(job).path(folder))) for job in jobs]
        distinct = list({job.path: job for job in jobs}.values())
        stored = [(job, self._cell_of(job).read(folder)) for job in distinct]
        missing = [job for job, result in stored if result is None or not provenance.are_unchanged(result.reads)]
        reused = len(distinct) - len(missing)
        log(f"{stage}: {len(distinct)} runs, {reused} of them finished before")

        pacer = Pacer()
        for count, job in enumerate(self._run_jobs(missing, parallel, log), start=reused + 1):
            # The first run and the last change the state.
            if not pacer.is_due(count == len(distinct)):
                continue
            cell = self._cell_of(job)
            log(f"{stage}: {count} of {len(distinct)}: {cell.label}, rate {cell.rate:.3g}, seed {cell.settings.seed}")
        results = [result for job in jobs if (result := self._cell_of(job).read(folder))]
        if len(results) < len(jobs):
            raise UsageError(f"{folder}: a finished run has been removed meanwhile; run the command again")
        return results

    def _run_jobs(self, jobs: list[Job], parallel: int, log: Log) -> Iterator[Job]:
        # Several processes would compete for one GPU's memory.
        if parallel == 1 or not jobs or self._simulator.device.type != "cpu":
            for job in jobs:
                self.work(job)
                yield job
        elif reason := self._prepare_forks():
            log(f"each of {min(parallel, len(jobs))} processes loads the libraries and the data itself: {reason}")
            yield from processes.run_in_new_processes(self._argv, jobs, parallel)
        else:
            yield from processes.run_in_forks(self.work, jobs, parallel)

    def _prepare_forks(self) -> str:
        """Load what all forks will share; returns why forking is unsafe, or ""."""
        if not sys.platform.startswith("linux"):
            return "only Linux can fork safely"
        if not forking.why_fork_is_unsafe(self._descriptors):
            settings = self._entries[0].settings
            if settings.classifier is None and UTILITY.setting not in settings.run.metrics:
                # The evaluator then finds the classifier cached, and this process runs no backward pass.
                forking.run_in_fork(lambda: feature_classifier.load_or_train(self._source), processes.COMMAND)
            _ = self._simulator.metric
        reason = forking.why_fork_is_unsafe(self._descriptors)
        return reason and f"this one {reason}"
