"""What differs between the data, and between the sites, of runs that stand side by side. No I/O.

The data of a site in two runs is the same, different, or unknown. Content digests decide, or their tags in a study.
Without them, different counts or classes still prove a difference, but equal ones prove nothing.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from degan.features.study.records import sites
from degan.features.study.records.sites import SiteRecord
from degan.features.study.reports.study_table import left_out
from degan.reports.text import joined
from degan.storage.runs import metrics, provenance
from degan.storage.runs.folder import Run
from degan.storage.runs.metrics import POOLED_CASES_KEY
from degan.storage.runs.polled import OTHER_SETTINGS
from degan.utils.content_digests import ContentDigests, PartName
from degan.utils.grouping import grouped

# The datasets whose name does not identify their content.
USER_DATASETS = ("folder", "own", "femnist", "movielens")
PART_WORDS: dict[PartName, str] = {"train": "training", "valid": "validation", "test": "test"}
DATASET, CLASSES, SAMPLES, SPLIT = "dataset", "classes", "samples", "split into training and test data"
WHY_UNKNOWN = (
    "Data is unknown for an earlier version of degan, a site without a report, a study with noise or a secure sum, and "
    "samples that degan cannot read in full or reproducibly."
)


class SiteData(NamedTuple):
    """What is known about one site's data in one run.

    Attributes:
        evidence: by the aspect of the data that they describe, values that are equal for equal data.
        identity: a value that is equal only for equal data; "" if there is none.
        fold: `data.folds` and `data.fold`; None without folds.
    """

    contents: ContentDigests | None
    evidence: Mapping[str, Any]
    identity: str = ""
    fold: tuple[int, int | None] | None = None


class RunData(NamedTuple):
    """The data of a run by site, and the sites that took part; `sites` is empty if its workers divide one dataset."""

    by_site: Mapping[str, SiteData]
    sites: tuple[str, ...]


class Difference(NamedTuple):
    """The data of `site` in the runs `runs` differs from that in the runs `earlier`; runs are given by position."""

    site: str
    runs: tuple[int, ...]
    earlier: tuple[int, ...]
    aspects: tuple[str, ...]


def of_run(run: Run) -> RunData:
    """Collect what a run folder, or the folder of a study's organiser, says about its data."""
    settings = run.experiment
    fold = (settings.data.folds, settings.data.fold) if settings and settings.data.folds else None
    name = str(run.shared_settings.get("data.name", ""))
    is_built_in = bool(name) and name not in USER_DATASETS
    dataset = {DATASET: name if is_built_in else ""} if name else {}

    if (study := sites.of_run(run)) is not None and settings is not None:
        attended = sites.attended(study.sites)
        present = [site for site in study.sites if site.state != OTHER_SETTINGS and _is_present(site, attended)]
        by_site = {
            site.name: SiteData(
                site.report.data if site.report else None, dataset | _reported(site), name if is_built_in else "", fold
            )
            for site in present
        }
        idle = left_out(study, settings) | {
            site.name
            for site in present
            if not (settings.run.evaluate_only or settings.is_test_site(site.worker)) and _has_not_trained(site)
        }
        return RunData(by_site, tuple(site.name for site in present if site.name not in idle))

    seats = provenance.seats_of(settings) if settings else list(map(str, range(run.size)))
    by_site = {}
    for worker, seat in enumerate(seats):
        record = run.data.get(worker, {})
        # The stored digest of a custom dataset covers only its labels.
        digest = "" if name == "own" else str(record.get("digest") or "")
        identity = name if is_built_in else digest
        by_site[seat] = SiteData(run.contents.get(worker), dataset | _recorded(record), identity, fold)
    if settings is None or (settings.splits_one_dataset and not settings.is_script):
        # One worker's record describes the dataset of all.
        best = max(by_site.values(), key=lambda one: (bool(one.contents), bool(one.identity)), default=None)
        return RunData(dict.fromkeys(by_site, best) if best else {}, ())
    return RunData(by_site, tuple(seats))


def of_folds(runs: Sequence[Run]) -> RunData:
    """The data of a cross-validation: that of each site's best-known fold, marked as changed if its folds differ."""
    each = [of_run(run) for run in runs]
    changed = {one.site for one in DataComparison(each, [""] * len(each)).differences}
    by_site: dict[str, SiteData] = {}
    for site, data in (item for one in each for item in one.by_site.items()):
        if site in changed and data.contents is not None:
            data = data._replace(contents=data.contents.as_changed())
        if site not in by_site or by_site[site].contents is None:
            by_site[site] = data
    return RunData(by_site, tuple(dict.fromkeys(site for one in each for site in one.sites)))


def _is_present(site: SiteRecord, attended: Mapping[str, sites.Attended]) -> bool:
    """A site whose results are missing has still taken part, unless the leader's record says otherwise."""
    count = attended.get(site.name, sites.Attended(0, is_exact=False))
    has_finished = site.state in (sites.AWAITED, sites.LOST) and not count.is_exact
    return bool(site.report or site.step or count.steps or has_finished)


def _has_not_trained(site: SiteRecord) -> bool:
    if site.report is not None and site.report.step >= site.step:
        return not (site.report.took_part or site.report.unknown)
    return site.provenance is not None and site.provenance.is_taken


def _reported(site: SiteRecord) -> dict[str, Any]:
    report = site.report
    lines = report.metrics.values() if report else ()
    tested = (line for line in lines if not metrics.is_validation(metrics.name_from_record(line)))
    line = next((line for line in tested if line.get("cases") and not line.get("left_out")), {})
    found = {
        "training samples": report and report.samples,
        "test samples": line.get("cases"),
        SAMPLES: line.get(POOLED_CASES_KEY),
    }
    return {aspect: value for aspect, value in found.items() if value}


def _recorded(record: Mapping[str, Any]) -> dict[str, Any]:
    """The evidence in a worker's `data.json`, which may be damaged."""
    found = {CLASSES: record.get("classes"), SAMPLES: record.get("in_folds")}
    for part, word in PART_WORDS.items():
        if isinstance(counts := record.get(part), list) and all(isinstance(one, int) for one in counts):
            found[f"{word} samples"] = sum(counts)
            found[f"{word} labels"] = counts if len(counts) > 1 else None
    return {aspect: value for aspect, value in found.items() if value}


def compare(first: SiteData, second: SiteData) -> tuple[str, ...] | None:
    """The aspects in which a site's data differs between two runs; empty if it is the same, and None if unknown."""
    is_same_fold = first.fold == second.fold
    differing = [key for key, value in first.evidence.items() if second.evidence.get(key, value) != value]
    if DATASET in differing:
        return (DATASET,)
    # Folds are meant to differ in their parts.
    differing = [key for key in differing if is_same_fold or key in (CLASSES, SAMPLES)]
    differing = [
        key for key in differing if not key.endswith("labels") or key.replace("labels", SAMPLES) not in differing
    ]
    split = (SPLIT,) if (first.fold is None) != (second.fold is None) else ()

    if first.contents and second.contents and first.contents.method == second.contents.method:
        aspects = tuple(_content_differences(first.contents, second.contents, is_same_fold)) or split
        if aspects or (not first.contents.is_partial and "train" in first.contents.parts):
            return aspects
        # A script may select among its files, and partial digests miss samples.
        return tuple(differing) or (None if first.contents.is_partial else ())
    if differing or split:
        return tuple(differing) or split
    if first.identity and first.identity == second.identity:
        return ()
    return ("files",) if first.identity and second.identity and is_same_fold else None


def _content_differences(first: ContentDigests, second: ContentDigests, is_same_fold: bool) -> Iterator[str]:
    def of_part(part: PartName) -> str:
        one, other = first.parts.get(part), second.parts.get(part)
        if one == other:
            return ""
        if not (one and other):
            return SAMPLES
        return "labels" if one.samples == other.samples else SAMPLES if one.labels else "samples or labels"

    if first.classes != second.classes:
        yield CLASSES
    by_part = [f"{word} {what}" for part, word in PART_WORDS.items() if is_same_fold and (what := of_part(part))]
    if not (overall := of_part("all")):
        if by_part:
            yield SPLIT
    else:
        yield from by_part or [overall if "train" in first.parts else "files"]


@dataclass
class DataComparison:
    """The differences between runs, as sentences, as a cell for each run's row, and as plain values.

    Args:
        names: what the runs are called; `noun` precedes them in a sentence.

    Attributes:
        differences: for each site and each version of its data, the difference from the newest earlier version.
        unknown: by site, the runs whose data cannot be compared with that of another run.
        changed: by site, the runs during which its data changed.
    """

    runs: Sequence[RunData]
    names: Sequence[str]
    noun: str = "run"

    def __post_init__(self) -> None:
        self.differences: list[Difference] = []
        self.unknown: dict[str, tuple[int, ...]] = {}
        self.changed: dict[str, tuple[int, ...]] = {}
        self._sites = list(dict.fromkeys(site for run in self.runs for site in run.by_site))
        for site in self._sites:
            self._compare_site(site, {n: run.by_site[site] for n, run in enumerate(self.runs) if site in run.by_site})

    def _compare_site(self, site: str, data: Mapping[int, SiteData]) -> None:
        versions: list[list[int]] = []
        for position, one in data.items():
            if same := next((runs for runs in versions if all(compare(data[n], one) == () for n in runs)), None):
                same.append(position)
            else:
                versions.append([position])

        unknown: set[int] = set()
        for number, runs in enumerate(versions):
            found = []
            for earlier in versions[:number]:
                results = [compare(data[one], data[runs[0]]) for one in earlier]
                if aspects := next(filter(None, results), None):
                    found.append(Difference(site, tuple(runs), tuple(earlier), aspects))
                elif None in results:
                    lacking = [one for one in (*earlier, *runs) if not _is_complete(data[one])]
                    unknown.update(lacking or runs)
            self.differences += found[-1:]
        if unknown:
            self.unknown[site] = tuple(sorted(unknown))
        if changed := tuple(position for position, one in data.items() if one.contents and one.contents.has_changed):
            self.changed[site] = changed

    def differ(self, first: int, second: int) -> bool:
        """Whether two runs are known to differ in their sites, or in a site's data."""
        one, other = self.runs[first], self.runs[second]
        common = one.by_site.keys() & other.by_site.keys()
        return set(one.sites) != set(other.sites) or any(compare(one.by_site[n], other.by_site[n]) for n in common)

    @property
    def site_sets(self) -> dict[tuple[str, ...], list[int]]:
        """The runs of each set of sites; empty if all runs have the same sites."""
        sets: dict[tuple[str, ...], list[int]] = {}
        for position, run in enumerate(self.runs):
            if run.sites:
                sets.setdefault(tuple(site for site in self._sites if site in run.sites), []).append(position)
        return sets if len(sets) > 1 else {}

    def sentences(self) -> list[str]:
        """All findings; empty if the runs are known to have the same sites and data."""
        sets = [f"{_site_names(sites)} in {self._runs(runs)}" for sites, runs in self.site_sets.items()]
        differing = grouped((one[1:], one.site) for one in self.differences)
        changed = grouped((runs, site) for site, runs in self.changed.items())
        unknown = grouped((runs, site) for site, runs in self.unknown.items())
        return [
            *([f"The sites differ: {'; '.join(sets)}."] if sets else []),
            *(
                f"The data{self._at(sites)} differs between {self._runs(earlier)} and "
                f"{self._runs(runs)}: {joined(aspects)}."
                for (runs, earlier, aspects), sites in differing.items()
            ),
            *(f"The data{self._at(sites)} changed during {self._runs(runs)}." for runs, sites in changed.items()),
            *(
                f"It is unknown whether the data{self._at(sites)} is the same in {self._runs(runs)}."
                for runs, sites in unknown.items()
            ),
            *([WHY_UNKNOWN] if self.unknown else []),
        ]

    def cell(self, position: int) -> str:
        """The findings about one run, for its row; "" if there are none."""
        present = self.runs[position].sites
        absent = [site for site in self._sites if site not in present and any(site in one for one in self.site_sets)]
        differing = grouped(((one.earlier, one.aspects), one.site) for one in self.differences if position in one.runs)
        parts = [f"without {_site_names(absent)}"] if present and absent else []
        parts += [
            f"differs from {self.names[earlier[-1]]}{self._at(sites)} ({', '.join(aspects)})"
            for (earlier, aspects), sites in differing.items()
        ]
        for word, by_site in (("changed meanwhile", self.changed), ("unknown", self.unknown)):
            if sites := [site for site, runs in by_site.items() if position in runs]:
                parts.append(word + self._at(sites))
        return "; ".join(parts)

    def to_dict(self) -> dict[str, Any]:
        """The findings as plain values for JSON."""

        def named(positions: Sequence[int]) -> list[str]:
            return [self.names[position] for position in positions]

        return {
            "sites": [{"sites": sites, "in": named(runs)} for sites, runs in self.site_sets.items()],
            "differs": [
                {"site": one.site, "in": named(one.runs), "from": named(one.earlier), "what": one.aspects}
                for one in self.differences
            ],
            "changed_during": {site: named(runs) for site, runs in self.changed.items()},
            "unknown": {site: named(runs) for site, runs in self.unknown.items()},
            "notes": self.sentences(),
        }

    def _runs(self, positions: Sequence[int]) -> str:
        return f"{self.noun}{'s' if len(positions) > 1 else ''} {', '.join(self.names[one] for one in positions)}"

    def _at(self, sites: Sequence[str]) -> str:
        return f" at {_site_names(sites)}" if any(run.sites for run in self.runs) else ""


def _is_complete(data: SiteData) -> bool:
    return data.contents is not None and not data.contents.is_partial


def _site_names(sites: Sequence[str]) -> str:
    return joined([f"worker {site}" if site.isdecimal() else site for site in sites])
