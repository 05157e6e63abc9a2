"""`degan new` fits a GAN's rates and exchange to the workers, and says what they gain."""

import pytest

import config
from benchmarks.shapes import draw
from degan.cli import new_workers
from degan.cli.new_duration import Costs
from degan.cli.new_recipe import recipe
from launch.__main__ import main


def written(tmp_path, monkeypatch, *words):
    monkeypatch.chdir(tmp_path)
    assert main(["new", "mine", "--data", "mnist", *words]) == 0
    return config.load("experiment.yaml")


@pytest.mark.parametrize(
    ("words", "rate", "exchange", "updates"),
    [
        (["--workers", "1"], 3, "parameters", "alternating"),
        (["--workers", "4"], 6, "gradients", "alternating"),
        (["--hosts", "a,b"], 6, "gradients", "alternating"),
        (["--workers", "1", "--set", "data.batch_size=64"], 6, "parameters", "alternating"),
        (["--workers", "2", "--set", "data.batch_size=2"], 1, "parameters", "simultaneous"),
    ],
)
def test_the_rates_follow_the_total_batch(tmp_path, monkeypatch, words, rate, exchange, updates):
    settings = written(tmp_path, monkeypatch, *words)
    assert (settings.optimiser.lr_scale, settings.mode.exchange, settings.mode.updates) == (rate, exchange, updates)
    assert settings.run.steps == 2000


def test_a_custom_classifier_runs_with_the_file_of_a_gan(tmp_path, monkeypatch):
    written(tmp_path, monkeypatch)
    (tmp_path / "own.py").write_text("def classifier():\n    pass\n", encoding="utf-8")
    assert config.load("experiment.yaml", code="own.py").mode.updates == "simultaneous"


def test_a_mode_that_was_not_measured_keeps_its_rates(tmp_path, monkeypatch):
    assert written(tmp_path, monkeypatch, "--mode", "gossip").optimiser.lr_scale == 1
    assert new_workers.settings_for("drawings", 4, 16, "gossip") == {}
    assert "not measured" in new_workers.plan_lines("drawings", 4, 16, "gossip")[0]
    assert "not measured" in new_workers.plan_lines("drawings", 2, 2, "partial_exchange")[0]


def test_the_plan_says_where_more_workers_do_not_help(monkeypatch):
    monkeypatch.setitem(new_workers.STEPS, "photos", {2: 1.1, 4: 0.9})
    monkeypatch.setitem(new_workers.STEPS, "drawings", {2: 0.8, 4: 0.55, 8: 0.5, 16: 0.6})

    def line(kind, workers):
        return new_workers.plan_lines(kind, workers, 16, "partial_exchange")[0]

    assert line("photos", 6).startswith("more workers do not train this GAN sooner: on CIFAR-10, 4 workers took 0.9")
    assert line("drawings", 3).startswith("on MNIST, 2 workers took 0.8") and "more than 4" in line("drawings", 3)
    assert "fit 1 x 16 images" in line("drawings", 1)
    assert new_workers.plan_lines("classes", 1, 16, "partial_exchange") == []


@pytest.mark.slow
def test_a_folder_of_drawings_is_fitted_to_the_hosts_and_not_to_this_machine(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("degan.cli.new_duration.costs_of", lambda *words: Costs(1.0, 0.0, 0.0))
    draw(tmp_path / "shapes", 30)
    found = recipe({"root": str(tmp_path / "shapes")}, 1, "partial_exchange", False, hosts=4)
    assert found["blocks"]["mode"] == new_workers.FULL_EXCHANGE and found["blocks"]["optimiser"]["lr_scale"] == 6
    assert any("4 workers took" in line for line in found["lines"])
