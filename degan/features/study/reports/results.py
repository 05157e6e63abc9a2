"""One experiment of a study as the organiser knows it, and why a result is missing."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from degan.assemble_outgoing import outgoing_of
from degan.features.study.records import sites
from degan.features.study.records.sites import SiteRecord, Study, final_step
from degan.features.study.reports import study_table
from degan.features.verdict.model_tests import ModelTest
from degan.features.verdict.records import Verdict
from degan.reports.text import joined
from degan.settings import Experiment
from degan.storage.runs.folder import Run
from degan.storage.runs.polled import OTHER_MODEL

# The setting by which a study asks for each optional message kind.
SHARE_SETTINGS = {"verdict": "run.share_verdict", "curves": "run.share_curves", "class_metrics": "run.share_classes"}


@dataclass(frozen=True)
class Results:
    """The content of the organiser's folder."""

    run: Run
    study: Study
    settings: Experiment

    @classmethod
    def of(cls, run: Run) -> Results | None:
        """Wrap the folder of a study's organiser; None for any other run folder."""
        study = sites.of_run(run)
        return None if study is None or run.experiment is None else cls(run, study, run.experiment)

    @property
    def counted(self) -> list[SiteRecord]:
        """All sites except those whose results belong to a different model."""
        return [site for site in self.study.sites if site.state != OTHER_MODEL]

    @property
    def verdicts(self) -> dict[str, Verdict]:
        return {site.name: site.report.verdict for site in self.counted if site.report and site.report.verdict}

    @property
    def last_step(self) -> int:
        return final_step(self.study.sites, self.settings)

    @property
    def table(self) -> study_table.StudyTable:
        return study_table.build_table(self.study, self.run, self.settings)

    @property
    def test_sites(self) -> list[str]:
        """The seats whose data the model has never seen."""
        return [site.name for site in self.study.sites if self.settings.is_test_site(site.worker)]

    @property
    def trainers(self) -> list[SiteRecord]:
        return [site for site in self.study.sites if self.trains(site)]

    @property
    def tests(self) -> dict[str, list[ModelTest]]:
        return {site.name: site.report.tests for site in self.counted if site.report and site.report.tests}

    def trains(self, site: SiteRecord) -> bool:
        return not (self.settings.run.evaluate_only or self.settings.is_test_site(site.worker))

    def why_missing(
        self, has_result: Callable[[SiteRecord], object], kind: str = "", sites: Sequence[SiteRecord] = ()
    ) -> str:
        """Explain which sites lack a result, and why; "" if there are none.

        Args:
            kind: the result's key in `SHARE_SETTINGS`, if the study has to ask for it.
            sites: the sites that can have the result; all sites by default.
        """
        if protection := study_table.privacy_mechanism(self.settings):
            return f"Not shared: under {protection}, these results stay at the sites."
        if kind and not outgoing_of(self.settings).sends(kind) and not any(map(has_result, self.counted)):
            return f"Not shared: the study does not set {SHARE_SETTINGS[kind]}."

        sentences = []
        sites = sites or self.study.sites
        lacking = [site for site in sites if site.state != OTHER_MODEL and not has_result(site)]
        if names := [site.name for site in lacking if site.state == "finished"]:
            sentences.append(f"Not shared by {joined(names)}.")
        if names := [f"{site.name} ({site.state})" for site in lacking if site.state != "finished"]:
            sentences.append(f"Nothing from {joined(names)}.")
        if names := [site.name for site in sites if site.state == OTHER_MODEL]:
            sentences.append(f"Left out for a different final model: {joined(names)}.")
        return " ".join(sentences)
