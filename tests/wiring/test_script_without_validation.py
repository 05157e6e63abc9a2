"""The script of `test_script` without its validation, so that nothing speaks for the lone model."""

import pytest

import degan
from degan.features.script import rounds
from degan.features.verdict import records as verdict
from tests.wiring import plain, test_script
from tests.wiring.test_script import JOINT, saved


def test_the_personal_model_is_the_joint_one_and_undecided(tmp_path_factory, monkeypatch):
    score = degan.score

    def only_tests(*given, **options):
        if rounds.current().is_finished:
            score(*given, **options)

    monkeypatch.setattr(degan, "score", only_tests)
    run = test_script.run.__wrapped__(tmp_path_factory)

    plain.assert_close(saved(run, 1, "personal"), JOINT)
    found = verdict.read(run.folder / "w1")
    assert (found.personal.chosen, found.personal.decision) == ("joint", "undecided")
    assert found.personal.gain.together == pytest.approx(found.overall.together)
    assert "undecided" in (run.folder / "w1/log.txt").read_text()
