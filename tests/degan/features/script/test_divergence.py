"""A script whose training explodes once, with the default settings and real processes."""

import pytest

from degan.storage.runs import final_weights
from degan.storage.runs.folder import read_run
from tests.degan.features.script.scripts import assert_equal
from tests.degan.features.script.test_workers import sites  # noqa: F401

BEFORE = "optimiser = torch.optim.SGD(model.parameters(), lr=0.002, momentum=0.9)"
INSIDE = """\
optimiser.zero_grad()
if W == 1 and epoch == 2:
    (1e6 * model[3].bias.sum()).backward()
    optimiser.step()
    optimiser.zero_grad()
"""


@pytest.mark.slow
def test_its_update_is_left_out_and_its_momentum_is_cleared(sites):  # noqa: F811
    run = sites(2, before=BEFORE, inside=INSIDE, arguments="rounds=6, keep=[optimiser]")
    assert run.train() == [0, 0]
    assert_equal(run.saved("final", 0), run.saved("final", 1))
    assert run.saved("end2", 1)["3.bias"].abs() > 1000 and run.saved("top3", 0)["3.bias"].abs() < 2
    assert read_run(run.run).workers[0].dropped["worker 1 diverged"] == 1
    assert final_weights.read(run.run / "w0").joint_with == (1,)
