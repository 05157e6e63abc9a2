"""A sweep's run gets the settings that `degan local` gets with the same file and `--set`."""

import argparse
import itertools
from pathlib import Path
from types import SimpleNamespace

import pytest

import degan.settings
from degan.errors import UsageError
from degan.settings import yaml_text
from launch import options
from launch.local.plan import check_folder, load_experiment
from launch.output import Output
from launch.sweep import run as sweep
from tests.support.leaves import SMALLEST

MODES = ("partial_exchange", "streaming_diloco", "federated", "multi_discriminator", "gossip", "cellular", "diloco")


@pytest.fixture
def started(tmp_path, monkeypatch):
    """The settings of each started run, by folder. Every run stores them and fails, so that it is resumed."""
    found = {}
    parser = argparse.ArgumentParser()
    options.local(parser)

    def start(command, output, environment):
        given = parser.parse_args(command[command.index("local") + 1 :])
        folder = Path(given.out)
        settings = load_experiment(given.file, None, given.overrides, None, bool(given.resume), given.out)
        check_folder(folder, settings, bool(given.resume))
        found[folder.name] = store(folder, settings)
        return SimpleNamespace(poll=lambda: 1, returncode=1)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sweep.processes, "start", start)
    monkeypatch.setattr(sweep.processes, "POLL_S", 0.0)
    return found


def store(folder, settings):
    folder.mkdir(exist_ok=True)
    (folder / "experiment.yaml").write_text(degan.settings.dump(settings))
    return settings


@pytest.mark.slow
@pytest.mark.parametrize(
    ("blocks", "overrides", "key", "values"),
    [
        ({"mode": {"name": "federated"}}, ["seed=5"], "mode.name", MODES),
        ({"mode": {"name": "gossip"}, "recipe": "drawings"}, [], "mode.name", MODES[:2]),
        ({"mode": {"name": "local"}, "privacy": {"secure_sum": 3}}, [], "mode.name", ("federated", "fedavg")),
        ({"model": {"name": "lsgan"}}, [], "model.name", ("mlp", "dcgan")),
        ({}, ["model.width=8"], "model.name", ("resnet", "dcgan")),
        ({"model": None, "classifier": {"name": "pretrained"}}, [], "classifier.fine_tune", ("true", "false")),
    ],
)
def test_each_run_has_the_settings_of_degan_local(started, blocks, overrides, key, values):
    for chosen, resume in (values[-1:], False), (values, True):
        Path("mine.yaml").write_text(yaml_text.dump(SMALLEST | blocks))
        made = sweep.make("mine.yaml", [f"{key}={','.join(chosen)}"], "out", overrides, resume=resume)
        expected = {
            one.name: load_experiment("mine.yaml", None, [*overrides, *one.settings], None) for one in made.cells
        }

        Path("mine.yaml").write_text("edited while the sweep runs")
        started.clear()
        sweep.run(made, Output())
        assert started == expected


def test_a_begun_run_keeps_inherited_defaults_and_is_not_compared_with_others(started):
    Path("mine.yaml").write_text(yaml_text.dump(SMALLEST | {"model": {"name": "lsgan"}}))
    store(Path("out"), degan.settings.load("mine.yaml"))
    store(Path("out/name=dcgan,seed=1"), degan.settings.load("out", ["model.name=dcgan"]))

    sweep.run(sweep.make("mine.yaml", ["model.name=dcgan", "seed=1"], "out", resume=True), Output())
    grids = ["model.name=dcgan", "seed=1,2"]
    with pytest.raises(UsageError, match=r"model\.latent.*out/experiment\.yaml"):
        sweep.make("mine.yaml", grids, "out", resume=True)
    sweep.run(sweep.make("out/experiment.yaml", grids, "out", resume=True), Output())
    assert [one.model.latent for one in started.values()] == [100, 100]


def test_an_edit_that_changes_only_one_stored_run_is_named(started, capsys, monkeypatch):
    """50 is the default of federated rounds, and not of gossip."""
    for more in {}, {"local_steps": 50}:
        Path("mine.yaml").write_text(yaml_text.dump(SMALLEST | {"mode": {"name": "federated"} | more}))
        sweep.run(sweep.make("mine.yaml", ["mode.name=federated,gossip"], "out", resume=bool(more)), Output())
        assert "".join(capsys.readouterr()).count("mode.local_steps") == len(more)
        monkeypatch.setattr(sweep.processes, "start", lambda *_, **__: SimpleNamespace(poll=lambda: 1, returncode=1))


def test_stored_settings_drop_a_default_that_another_mode_lacks(tmp_path):
    for before, after in itertools.permutations(("federated", "partial_exchange")):
        store(tmp_path, degan.settings.build(SMALLEST | {"mode": {"name": before}}))
        mode = degan.settings.load(tmp_path, [f"mode.name={after}"]).mode
        assert mode.route == type(mode)().route
