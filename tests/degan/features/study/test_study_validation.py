"""The study's table says which model a script's validation value is of."""

import msgspec
import pytest

import degan.settings
from degan.features.study.records.sites import SiteRecord, Study
from degan.features.study.reports import study_table
from degan.settings.schema.models import OwnScript
from degan.storage.runs.records import Records


@pytest.mark.parametrize(("metric", "is_explained"), [("validation dice", True), ("dice", False)])
def test_the_caption_explains_only_a_validation_value(metric, is_explained):
    settings = msgspec.structs.replace(degan.settings.load("smoke"), model=None, classifier=OwnScript())
    records = Records()
    records.add_metric({"step": 100, "worker": 0, "metric": metric, "value": 0.5, "better": "higher", "cases": 9})
    table = study_table.build_table(Study([SiteRecord(0, "a", "finished", 100)]), records, settings)
    assert ("not of the final model" in table.caption) is is_explained
    assert ("test samples" in table.head) is not is_explained
