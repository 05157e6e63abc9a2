"""A study with a test site, an absent site, and a site that withholds its lone model."""

from pathlib import Path

import pytest

from degan.features.study.records import sites
from degan.features.verdict import model_tests
from launch.__main__ import main
from tests.degan.features.study.test_relay import edit
from tests.degan.features.study.test_study import make  # noqa: F401
from tests.support.workers import DEADLINE_S, read_text

LEVEL = """
import torch
class Level(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.level = torch.nn.Parameter(torch.zeros(1))
    def forward(self, x):
        return self.level.expand(len(x))
def model(): return Level()
def loss(outputs, targets): return -(outputs * targets).mean()
def metrics(outputs, targets): return {"mse": (outputs - targets).square()}
def dataset(root):
    target = float(root.rpartition("/")[2])
    return torch.arange(20.0)[:, None], torch.full((20,), target)
"""


@pytest.mark.slow
def test_the_organiser_gets_the_outside_test_and_the_matrix(make):  # noqa: F811
    """Each batch raises the model's one number by half the site's target: alone to 4 and 12, and together to 8."""
    study = make(steps=4)
    edit(study, "[hamburg, berlin, paris]", "[paris, hamburg, oslo, berlin]")
    edit(study, "{name: digits, batch_size: 8}", "{name: own, batch_size: 2, split: {kind: own}}")
    edit(study, "model: {name: mlp, latent: 4, hidden: 8, image_size: 16}", "optimiser: {algorithm: sgd, lr: 0.5}")
    edit(study, "evaluate_every: 0", "evaluate_every: 4, test_sites: [paris], cross_test: true")
    study.file.write_text(f"{study.file.read_text()}classifier: {{name: task}}\n")
    Path("level.py").write_text(LEVEL)
    study.relay()
    words = {"paris": [5], "hamburg": [1], "berlin": [3, "--set", "run.share_lone_model=false"]}
    joined = [
        study.join(study.invite(site, "--code", "level.py").name, "--code", "level.py", "--root", *more)
        for site, more in words.items()
    ]
    assert [site.wait(DEADLINE_S) for site in joined] == [0] * 3, [read_text(site.log) for site in joined]
    assert main(["report", "study.yaml", "--out", "led"]) == 0

    found = {site.name: site for site in sites.read(Path("led")).sites}
    assert [site.state for site in found.values()] == ["finished", "missing", "finished", "finished"]
    paris = found["paris"].report
    assert (paris.took_part, paris.samples, paris.provenance.is_taken, paris.tests[0].cases) == (0, None, True, 20)
    matrix = model_tests.build_matrix({name: site.report.tests for name, site in found.items() if site.report})
    assert {site: one.primary_metric[1].value for site, one in matrix.joint.items()} == pytest.approx(
        {"hamburg": 49, "berlin": 25, "paris": 9}
    )
    assert {cell: one.primary_metric[1].value for cell, one in matrix.cells.items()} == pytest.approx(
        {("hamburg", "hamburg"): 9, ("hamburg", "berlin"): 1, ("hamburg", "paris"): 1, ("berlin", "berlin"): 81}
    )
    assert "weights of the networks" not in read_text(joined[0].log), "a test site's list of what it sends"
