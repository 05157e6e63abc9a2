"""The data of a comparison: one row and one curve for each run, with the repeats of a setting grouped.

The values come from `degan.storage.runs.facts`. Runs are repeats if their data has the same content, and their settings
differ only in the seed, the name and settings that are private to a host.
"""

import json
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from statistics import median
from typing import Any

from degan.errors import UsageError
from degan.reports.pages import cross_validation, data_differences
from degan.reports.pages.data_differences import USER_DATASETS, DataComparison
from degan.settings import Experiment
from degan.settings.dotted import MISSING, blocks_of, value_of
from degan.settings.loading import PRIVATE
from degan.settings.schema.run import UNLIMITED_STEPS
from degan.storage.runs import facts, metrics
from degan.storage.runs.facts import EvaluationPoint
from degan.storage.runs.folder import Run, check_single_run, read_run
from degan.storage.runs.folds import CrossValidation
from degan.utils.grouping import grouped

REPEAT_KEYS = ("name", "seed")
# The private settings, and their blocks, that only say where a run was or how its file was written.
PLACE_KEYS = ("peers", "security", "data.root", "privacy.identities", "fitted", "settings_format", "script")
# What changes the real images with which a distance compares, and so the classifier that is trained on them.
IMAGE_SETTINGS: dict[str, Callable[[Experiment], object]] = {
    "the image size": lambda settings: settings.image_size,
    **{f"data.{key}": attrgetter(f"data.{key}") for key in ("channels", "fit", "window", "plane", "classes")},
}


@dataclass(frozen=True)
class ComparedRun:
    """One run of a comparison.

    `curves` are keyed by metric. `metric` is the metric shown in the run's row, chosen so that most runs have it.
    """

    run: Run
    label: str
    settings: dict[str, Any]
    curves: dict[str, list[EvaluationPoint]]
    metric: str | None

    @property
    def points(self) -> list[EvaluationPoint]:
        """The curve of the row's metric; empty if nothing was measured."""
        return self.curves.get(self.metric, []) if self.metric else []

    def shown_setting(self, key: str) -> Any:
        """A setting's value, also a default that `settings` omits; `MISSING` if this run has no such setting."""
        if key in self.settings:
            return self.settings[key]
        if self.run.experiment is None:
            return MISSING
        value: Any = blocks_of(self.run.experiment)
        for name in key.split("."):
            value = value.get(name, MISSING) if isinstance(value, dict) else MISSING
        return value

    @property
    def first(self) -> float | None:
        """The metric's first value."""
        return self.points[0].value if self.points else None

    @property
    def last(self) -> float | None:
        """The metric's newest value."""
        return self.points[-1].value if self.points else None

    @property
    def best(self) -> float | None:
        """The metric's value at the best round; see `degan.storage.runs.facts.best`."""
        point = facts.best(self.run, self.metric) if self.metric and self.points else None
        return None if point is None else point.value

    @property
    def floor(self) -> float | None:
        """The metric's baseline: its value for real samples."""
        return facts.floor(self.run, self.metric) if self.metric else None

    @property
    def data(self) -> str:
        """The dataset: `mnist`, `folder 87ff0c9e`. Only runs on the same data are comparable."""
        block = self.run.plain.get("data")
        name = str(self.settings.get("data.name", "unknown data"))
        if name not in USER_DATASETS or not isinstance(block, dict):
            return name
        if digests := self.run.digests:
            is_partial = any(one.is_partial for one in self.run.contents.values())
            return f"{name} {'+'.join(digest[:8] for digest in digests)}" + (" (partly read)" if is_partial else "")
        where = f"{name} {block.get('root') or ''}".strip()
        if name != "own":
            return where
        is_script = self.run.experiment is not None and self.run.experiment.is_script
        stored = sorted({str(one["digest"])[:8] for one in self.run.data.values() if one.get("digest")})
        labels = f"; sizes and labels {'+'.join(stored)}" if stored and not is_script else ""
        return f"{where} (content unknown{labels})"

    @property
    def split(self) -> str:
        """The split of the data: `dirichlet 0.5`."""
        block = {key.rpartition(".")[2]: value for key, value in self.settings.items() if key.startswith("data.split.")}
        kind = str(block.pop("kind", ""))
        # Show only the split's main parameter; its other settings are limits.
        texts = [block[key] for key in ("alpha", "per_worker", "even", "magic_num") if block.get(key) is not None]
        return " ".join([kind, *map(str, texts)]).strip()


@dataclass(frozen=True)
class Group:
    """Runs that repeat one setting with different seeds.

    The medians are over `counted`: the completed runs (all, if none completed), and of these the runs that have every
    worker's records (all, if none has).
    """

    label: str
    entries: list[ComparedRun]

    @property
    def counted(self) -> list[ComparedRun]:
        completed = [entry for entry in self.entries if facts.has_reached_end(entry.run)] or self.entries
        return [entry for entry in completed if not entry.run.absent] or completed

    def spread(self, of: Callable[[ComparedRun], float | None]) -> tuple[float, float, float] | None:
        """The median, minimum and maximum of a value over the counted runs that have it."""
        values = [value for entry in self.counted if (value := of(entry)) is not None]
        return (median(values), min(values), max(values)) if values else None


def read(folders: Sequence[Path]) -> list[ComparedRun]:
    """Read run folders without their images, in order; a repeated folder is read once.

    Raises:
        UsageError: a folder is not a run folder, or only one was given.
    """
    folders = list({path.resolve(): path for path in folders}.values())
    for folder in folders:
        check_single_run(folder)
    if len(folders) < 2:
        raise UsageError(f"only one run ({folders[0]}); name two or more run folders to compare")
    runs = [read_run(folder, with_images=False) for folder in folders]
    names = [facts.ranking_metrics(run) for run in runs]
    # The metric that most runs have, so that as many rows as possible can be compared.
    votes = Counter(name for run_metrics in names for name in run_metrics)
    return [
        ComparedRun(
            run,
            label,
            run.shared_settings | _digest_setting(run),
            {name: facts.curve(run, name) for name in run_metrics},
            facts.primary_metric(run, votes),
        )
        for run, run_metrics, label in zip(runs, names, labels(folders), strict=True)
    ]


def _digest_setting(run: Run) -> dict[str, Any]:
    """The digest of a shared image folder, as a setting. Its path is private to a host and does not identify it."""
    block = run.plain.get("data")
    if not isinstance(block, dict) or block.get("name") != "folder" or len(run.digests) != 1:
        return {}
    return {"data (digest)": run.digests[0]}


def labels(folders: Sequence[Path]) -> list[str]:
    """The last part of each path, or as many parts as make the labels distinct."""
    parts = [path.resolve().parts for path in folders]
    suffixes = Counter(path_parts[start:] for path_parts in parts for start in range(len(path_parts)))
    named = []
    for path_parts in parts:
        start = next((start for start in reversed(range(len(path_parts))) if suffixes[path_parts[start:]] == 1), 0)
        named.append("/".join(path_parts[start:]))
    return named


def by_data(entries: Sequence[ComparedRun]) -> dict[str, list[ComparedRun]]:
    """The runs by dataset, in order of first appearance."""
    return grouped((entry.data, entry) for entry in entries)


def best_first(entries: Sequence[ComparedRun]) -> list[ComparedRun]:
    """Sort by the latest value. Runs with the most common metric come first."""
    votes = Counter(entry.metric for entry in entries if entry.metric)

    def rank(entry: ComparedRun) -> tuple[int, str, float]:
        name = entry.metric or ""
        last = entry.last or 0.0
        return -votes[name], name, last if metrics.is_lower_better(name) else -last

    return sorted(entries, key=rank)


def why_incomparable(entries: Sequence[ComparedRun]) -> str:
    """Why the distances of runs on one dataset cannot be ranked, and the fix; "" if they can."""
    measured = [entry for entry in entries if entry.points and metrics.is_distance(entry.metric or "")]
    known = [entry.run.experiment for entry in measured if entry.run.experiment is not None]
    for what, value_of_run in IMAGE_SETTINGS.items():
        if len(values := dict.fromkeys(str(value_of_run(settings)) for settings in known)) > 1:
            return (
                f"No run is named better: they differ in {what} ({', '.join(values)}), so their distances are measured "
                "on different real images, or by different classifiers. To compare them, train with the same value."
            )

    names = [metrics.parse(entry.metric or "") for entry in measured]
    if len({(name.family, name.source) for name in names}) > 1:
        return (
            "No run is named better: different networks have measured their distances. To compare them, run "
            "degan evaluate on each with the same run.metrics."
        )
    if len(counts := sorted({name.samples or 0 for name in names})) > 1:
        return (
            f"No run is named better: their distances are from different numbers of samples "
            f"({' and '.join(f'{one:,}' for one in counts)}), and fewer give a larger distance. To compare them, run "
            f"degan evaluate on each with --samples {counts[-1]}."
        )
    return ""


def data_comparison(entries: Sequence[ComparedRun]) -> DataComparison:
    """What differs between the runs' data, and between their sites."""
    return DataComparison([data_differences.of_run(entry.run) for entry in entries], [one.label for one in entries])


def groups(entries: Sequence[ComparedRun]) -> list[Group]:
    """The runs grouped by their settings, in order of first appearance."""
    by_settings: dict[str, list[ComparedRun]] = {}
    first_of: dict[str, int] = {}
    data = data_comparison(entries)
    for index, entry in enumerate(entries):
        key_settings = {key: value for key, value in entry.settings.items() if key not in REPEAT_KEYS}
        # A run with unreadable settings is never grouped with another.
        key = json.dumps([key_settings, entry.data], sort_keys=True, default=str) if key_settings else f"unread {index}"
        while key in first_of and data.differ(first_of[key], index):
            key += " with other data"
        first_of.setdefault(key, index)
        by_settings.setdefault(key, []).append(entry)
    named = _describe_groups([repeats[0] for repeats in by_settings.values()])
    return [Group(name, repeats) for name, repeats in zip(named, by_settings.values(), strict=True)]


def cross_validations(entries: Sequence[ComparedRun]) -> list[tuple[list[str], CrossValidation]]:
    """The run labels and the combined result of each cross-validation (a grid over `data.fold`)."""
    results = []
    # Paths are private settings, so the folds of different datasets can have equal settings otherwise.
    by_root = grouped((str(entry.run.experiment and entry.run.experiment.data.root), entry) for entry in entries)
    for same_root in by_root.values():
        for group in cross_validation.group_folds([entry.run for entry in same_root]):
            members = [same_root[index] for index in group]
            results.append(
                ([one.label for one in members], cross_validation.combine_folds([one.run for one in members]))
            )
    return results


def differences(entries: Sequence[ComparedRun]) -> dict[str, list[Any]]:
    """The settings in which the runs differ, with each run's value; None if its mode has no such setting."""
    known = [entry for entry in entries if entry.settings]
    keys = {key: None for entry in known for key in entry.settings if key not in REPEAT_KEYS}
    rows = {key: [entry.settings.get(key) for entry in entries] for key in keys}
    return {
        key: values
        for key, values in rows.items()
        if len({json.dumps(entry.settings.get(key), sort_keys=True, default=str) for entry in known}) > 1
    }


def private_differences(entries: Sequence[ComparedRun]) -> list[str]:
    """The differing settings that workers need not agree on, such as `init_from` and `data.exclude`."""
    blocks = [blocks_of(entry.run.experiment) for entry in entries if entry.run.experiment is not None]
    keys = [key for key in PRIVATE if key not in PLACE_KEYS and key.partition(".")[0] not in PLACE_KEYS]
    return [key for key in keys if len({json.dumps(value_of(one, key, None)) for one in blocks}) > 1]


def _describe_groups(entries: Sequence[ComparedRun], max_terms: int = 6) -> list[str]:
    """Describe each configuration in a few words: `federated, sampling balanced, weighting kl`.

    A description has the mode and those mode settings that differ between that mode's runs. Other settings are added
    only if two descriptions are equal.
    """
    terms = [[entry.run.mode] if entry.run.mode else [] for entry in entries]
    for is_mode_pass in (True, False):
        ambiguous = grouped((one.run.mode if is_mode_pass else " ".join(terms[n]), n) for n, one in enumerate(entries))
        for group in ambiguous.values():
            # A group of one run has no differences.
            for key in differences([entries[index] for index in group]):
                if key.startswith("mode.") == is_mode_pass:
                    for index in group:
                        terms[index] += _describe_setting(key, entries[index].settings.get(key, MISSING))
    texts = [", ".join([*each[:max_terms], *(["…"] if len(each) > max_terms else [])]) for each in terms]
    # An empty description, or one that is still not unique, gets the run's name.
    counts = Counter(texts)
    return [
        text if text and counts[text] == 1 else ": ".join(filter(None, (text, entry.label)))
        for text, entry in zip(texts, entries, strict=True)
    ]


def _describe_setting(key: str, value: Any) -> list[str]:
    last = key.rpartition(".")[2].partition(" ")[0]
    if value is MISSING or isinstance(value, list):
        return []
    if value is None or (key, value) == ("run.steps", UNLIMITED_STEPS):
        return [f"{last} null"]
    return [str(value) if last in ("name", "kind") else f"{last} {value}"]
