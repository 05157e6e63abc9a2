"""What a model card says about the sites. The card is shared, so it has their numbers and not their names."""

from pathlib import Path

from degan.features.study.records.sites import SiteReport, Study, attended, is_mixed_by_organiser
from degan.features.study.reports.study_table import contributor_sets
from degan.reports.text import many
from degan.settings import Experiment
from degan.storage.runs import contributors


def participation(study: Study) -> str:
    count = sum(one.steps > 0 for one in attended(study.sites).values())
    return f"in a study of {many(len(study.sites), 'site')}, of which {count:,} are known to have taken part"


def count_contributors(settings: Experiment, study: Study | None, home: Path) -> int:
    """The number of sites in a model of sums, by the organiser's record or the worker's own; 0 if none says it."""
    if not contributors.is_model_of_sums(settings):
        return 0
    if study is None:
        return len(contributors.read(home) or ())
    return len(set().union(*contributor_sets(study, settings)))


def final_reports(study: Study, settings: Experiment) -> dict[str, SiteReport]:
    """The reports that describe the final model, by the card's name for each site."""
    finished = [] if is_mixed_by_organiser(settings) else [site for site in study.sites if site.state == "finished"]
    return {f"site {site.worker + 1}": site.report for site in finished if site.report}
