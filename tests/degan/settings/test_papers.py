"""A paper's name stands for a mode with the paper's settings, and has an experiment that learns."""

import msgspec
import pytest

import degan
import degan.settings
from degan.settings.papers import PAPERS
from degan.storage.runs import events, facts
from degan.storage.runs.folder import read_run
from launch.__main__ import main
from tests.support.experiments import SMOKE_FEGAN, SMOKE_FLGAN
from tests.support.plans import text_of


@pytest.mark.slow
@pytest.mark.parametrize("name", PAPERS)
def test_every_way_to_give_the_name_has_the_papers_values(name):
    assert msgspec.to_builtins(degan.settings.load(f"digits-{name}").mode)["name"] == PAPERS[name]["name"]
    for settings in (
        degan.settings.load(SMOKE_FLGAN, [f"mode.name={name.upper()}"]),
        degan.settings.load("smoke", [f"mode={{name: {name}}}", "mode.codec=raw"]),
        degan.settings.build(degan.settings.parse(text_of("a", "folder", "r", name, 4, "photos"))),
    ):
        assert PAPERS[name].items() <= msgspec.to_builtins(settings.mode).items()
        assert degan.settings.build(degan.settings.parse(degan.settings.dump(settings))) == settings


def test_the_users_values_win_over_the_papers():
    for overrides in (["mode.local_steps=7", "mode.name=FeGAN"], ["mode={name: fegan, local_steps: 7}"]):
        mode = degan.settings.load("smoke", overrides).mode
        assert (mode.local_steps, mode.sampling, mode.weighting) == (7, "balanced", "kl")


def test_a_custom_algorithm_keeps_its_name(tmp_path):
    code = tmp_path / "mine.py"
    code.write_text("from degan.library.fedavg import FedAvg\n\nclass FeGAN(FedAvg):\n    local_steps = 3\n")
    mode = degan.settings.load("smoke", ["mode.name=fegan"], code=str(code)).mode
    assert (mode.is_own, mode.sampling) == (True, "uniform")


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("sampling", "idle"), [("balanced", 2), ("uniform", 0)])
def test_exactly_the_workers_that_were_never_asked_are_named(tmp_path, sampling, idle):
    overrides = ["run.evaluate_every=0", "run.steps=12", "mode.local_steps=1", f"mode.sampling={sampling}"]
    degan.train(
        degan.settings.parse(degan.settings.dump(degan.settings.load(SMOKE_FEGAN, overrides))),
        out=tmp_path,
        processes=False,
    )
    untrained = [number for number, worker in read_run(tmp_path).workers.items() if not worker.last("images")]
    named = [one for text, some in events.run_warnings(tmp_path, range(4)).items() if "never" in text for one in some]
    assert named == untrained and len(named) == idle


@pytest.mark.release
@pytest.mark.parametrize("name", PAPERS)
@pytest.mark.learning
def test_the_experiment_learns_on_all_its_workers(name, tmp_path):
    assert main(["local", f"digits-{name}", "--out", str(tmp_path / "run"), "--quiet"]) == 0
    run = read_run(tmp_path / "run")
    first, *_, last = facts.curve(run, facts.primary_metric(run))
    assert last.value < first.value / 4 and all(worker.last("images") for worker in run.workers.values())
