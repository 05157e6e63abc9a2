"""One experiment of a study as the organiser knows it, and why a result is missing."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from degan.reports import study_table
from degan.settings import Experiment
from degan.storage.runs import outgoing
from degan.storage.runs.folder import Run
from degan.storage.runs.sites import OTHER_MODEL, Site, Study, final_step
from degan.storage.runs.verdict import Verdict


@dataclass(frozen=True)
class Results:
    """The content of the organiser's folder."""

    run: Run
    study: Study
    settings: Experiment

    @classmethod
    def of(cls, run: Run) -> Results | None:
        """None for any other run folder."""
        return None if run.study is None or run.experiment is None else cls(run, run.study, run.experiment)

    @property
    def counted(self) -> list[Site]:
        """The sites without those whose results belong to another model."""
        return [site for site in self.study.sites if site.state != OTHER_MODEL]

    @property
    def verdicts(self) -> dict[str, Verdict]:
        return {site.name: site.report.verdict for site in self.counted if site.report and site.report.verdict}

    @property
    def last_step(self) -> int:
        return final_step(self.study.sites, self.settings)

    @property
    def table(self) -> study_table.StudyTable:
        return study_table.of(self.study, self.run, self.settings)

    def why_missing(self, kind: str, setting: str, has_it: Callable[[Site], object]) -> str:
        """Sentences on the sites that have not sent an outgoing kind; "" if all have.

        Args:
            setting: the one by which a study asks for the kind.
        """
        if protection := study_table.protected_by(self.settings):
            return f"Not shared: under {protection}, these results stay at the sites."
        if not outgoing.is_sent(self.settings, kind) and not any(map(has_it, self.counted)):
            return f"Not shared: the study does not set {setting}."
        return " ".join(self._absences([site for site in self.counted if not has_it(site)]))

    def _absences(self, lacking: Sequence[Site]) -> Iterator[str]:
        if names := [site.name for site in lacking if site.state == "finished"]:
            yield f"Not shared by {joined(names)}."
        if names := [f"{site.name} ({site.state})" for site in lacking if site.state != "finished"]:
            yield f"Nothing yet from {joined(names)}."
        if names := [site.name for site in self.study.sites if site.state == OTHER_MODEL]:
            yield f"Left out for a different final model: {joined(names)}."


def joined(words: Sequence[str]) -> str:
    """`a, b and c`."""
    return " and ".join(filter(None, [", ".join(words[:-1]), *words[-1:]]))
