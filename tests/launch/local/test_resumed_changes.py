"""A resume accepts flips and another size of the evaluation, and compares no scores of different sizes."""

import pytest

import degan.settings
from degan.errors import UsageError
from degan.storage.runs import choice
from launch.local.plan import check_folder
from tests.golden.runs import live

RUN = {"steps": 1, "evaluate_every": 1, "evaluate_samples": 64, "snapshot_every": 0}
BLOCKS = {"name": "r", "peers": 1, "mode": {"name": "local"}, "model": {"name": "mlp", "hidden": 4, "image_size": 8}}


def experiment(data=(), **run):
    return degan.settings.build(
        BLOCKS | {"data": {"name": "digits", "validation": 0.1, **dict(data)}, "run": RUN | run}
    )


@pytest.mark.costly
def test_a_resume_takes_flips_and_another_evaluation(tmp_path):
    (tmp_path / "experiment.yaml").write_text(degan.settings.dump(experiment()))
    live(experiment(), tmp_path)
    with pytest.raises(UsageError, match="^data.batch_size"):
        check_folder(tmp_path, experiment({"batch_size": 5}), resume=True)

    flipped = experiment({"flip": True}, steps=2)
    check_folder(tmp_path, flipped, resume=True)
    live(flipped, tmp_path, resumes=True)
    before = choice.read(tmp_path / "w0").choice
    assert (before.step, before.rivals) == (2, [])

    larger = experiment(steps=3, evaluate_samples=128, evaluate_reals=128)
    check_folder(tmp_path, larger, resume=True)
    live(larger, tmp_path, resumes=True)
    after = choice.read(tmp_path / "w0").choice
    assert after.best == 3 and [one.step for one in after.rivals] == [before.best]
