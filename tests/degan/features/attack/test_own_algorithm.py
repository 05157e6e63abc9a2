"""The attacks on a run of a person's own algorithm, which has several exchanges in a step."""

import pytest

import degan
from degan.algorithms import OnGraph
from degan.features.attack.command import main
from degan.storage.runs.findings import read_findings


class Masked(OnGraph):
    """Each neighbour gets the model with a noise of its own, twice in a step."""

    def step(self):
        self.train()
        for _ in range(2):
            model = self.model

            def masked(neighbour, model=model):
                return {"model": model + self.random.normal(0, 1e-3, model.size).astype("float32")}

            self.model = self.exchange(masked).mean("model")


@pytest.mark.costly
def test_each_finding_has_its_step_and_neighbours_put_their_vectors_together(tmp_path, capsys):
    settings = {
        "seed": 1,
        "peers": 3,
        "data": {"name": "digits", "batch_size": 8},
        "classifier": {"name": "mlp", "hidden": 4, "image_size": 8},
        "mode": {"graph": {"kind": "ring"}, "record": {"every": 2}},
        "run": {"steps": 4, "evaluate_every": 0, "snapshot_every": 0},
    }
    degan.train(settings, algorithm=Masked, out=tmp_path / "run", processes=False)
    # The first and the last exchange of the second and of the last step.
    rounds = sorted(file.stem for file in (tmp_path / "run" / "w0" / "received").iterdir())
    assert rounds == ["000003", "000004", "000007", "000008"]
    assert main([str(tmp_path / "run"), "--kind", "threshold", "--kind", "collusion"]) == 0
    findings = read_findings(tmp_path / "run")[0]
    assert {finding.step for finding in findings} == {4}
    assert {"first round", "last round", "1 neighbour", "2 neighbours"} <= {finding.case for finding in findings}
