"""The epsilon of gossip noise counts every step that was sent, through crashes, going back and restores."""

import json
import shutil
from unittest import mock

import pytest

from degan.assemble import program_of
from degan.assemble_outgoing import outgoing_of
from degan.features.privacy import protection
from degan.features.privacy.command import main
from degan.features.privacy.gossip.accountant import account
from degan.features.privacy.gossip.hook import GuaranteeHook
from degan.storage.runs.noised_steps import AHEAD, NoisedSteps, repeated_steps
from tests.degan.features.privacy.test_accounting import GAUSSIAN, experiment
from tests.degan.features.privacy.test_section import make_run, page_of
from tests.support.gossips import Fleet, settings_of

SETTINGS = experiment(steps=100)


@pytest.fixture(autouse=True)
def _no_sync(monkeypatch):
    monkeypatch.setattr("os.fsync", lambda descriptor: None)


def send(home, first, last, is_killed=False):
    steps = NoisedSteps(SETTINGS, home, first, first)
    for step in range(first + 1, last + 1):
        steps.note(step)
    if not is_killed:
        steps.close()


def test_only_steps_that_are_sent_again_count_again(tmp_path):
    home = tmp_path / "w1"
    send(home, 0, 20)
    send(home, 20, 54, is_killed=True)
    assert repeated_steps(tmp_path) == 0
    send(home, 50, 60)
    assert 4 <= (crashed := repeated_steps(tmp_path)) <= 4 + AHEAD
    send(home, 20, 30)
    assert repeated_steps(tmp_path) == crashed + 40


def test_a_restored_run_folder_forgets_no_step(tmp_path):
    send(tmp_path / "run/w0", 0, 20)
    shutil.copytree(tmp_path / "run", tmp_path / "backup")
    send(tmp_path / "run/w0", 20, 50)
    send(tmp_path / "backup/w0", 20, 100)
    assert repeated_steps(tmp_path / "backup") == 30


def test_a_stored_run_without_a_count_may_have_reached_its_next_checkpoint(tmp_path):
    NoisedSteps(experiment(run={"steps": 100, "checkpoint_every": 25}), tmp_path / "w0", 50, 50)
    assert repeated_steps(tmp_path) == 25


@pytest.mark.parametrize("noise", [{}, {"kind": "anticorrelated"}, {"kind": "zip", "own_noise": True}])
def test_repeated_steps_count_like_a_longer_run(noise):
    found = account(experiment(GAUSSIAN | noise, steps=20), repeated=7)
    assert found.epsilon == pytest.approx(account(experiment(GAUSSIAN | noise, steps=27)).epsilon, rel=1e-3)
    assert found.pairs is None


@pytest.mark.slow
def test_the_report_and_the_command_count_what_any_worker_has_sent(tmp_path, capsys):
    run = make_run(tmp_path / "run", experiment(workers=2, steps=3, mode={"graph": {"kind": "ring"}}), {"epsilon": 1})
    for _ in range(2):
        fleet = Fleet(settings_of(2, graph={"kind": "ring"}, noise=GAUSSIAN))
        fleet.modes[1].context = fleet.modes[1].context._replace(home=run / "w1")
        fleet.run(3)

    expected = account(experiment(workers=2, steps=6)).epsilon
    assert "at most" not in page_of(run)[1]
    capsys.readouterr()
    assert main([str(run), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["epsilon"] == pytest.approx(expected)
    assert f"all other workers together at most {expected:.3g}" in page_of(run)[1]


@pytest.mark.parametrize("worker", [0, 1])
def test_a_worker_that_repeats_steps_updates_the_record(tmp_path, worker):
    site = mock.Mock(run=tmp_path, workload=mock.Mock(settings=experiment(workers=2), worker=worker))
    send(tmp_path / f"w{worker}", 0, 8)
    hook = GuaranteeHook(program_of)
    with hook.running(site, is_resumed=True):
        NoisedSteps(SETTINGS, tmp_path / f"w{worker}", 5, 5)
        hook.joined(site, 5, is_own_step=True)
    stored = json.loads((tmp_path / "privacy.json").read_text())
    assert stored["epsilon"] == pytest.approx(account(experiment(workers=2, steps=9 + 3)).epsilon)


@pytest.mark.parametrize("noise", [{}, {"clip": 0.0}, {"seed": 1}, {"kind": "zip"}])
def test_a_site_is_told_if_the_noise_guarantees_nothing(noise):
    (line,) = protection.statement(outgoing_of(experiment(GAUSSIAN | noise)))
    assert ("guarantees nothing" in line) == bool(noise)
