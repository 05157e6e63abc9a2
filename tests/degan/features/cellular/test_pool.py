"""`degan ensemble RUN`: the generators of a whole grid, from a kept run folder."""

import shutil

import pytest
from safetensors.torch import load_file, save_file

from degan.cli.generate import main as generate
from degan.features.cellular.ensemble.command import main
from degan.features.cellular.mixture_files import Mixture
from tests.golden.__main__ import FOLDERS


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    return shutil.copytree(FOLDERS / "cellular", tmp_path / "run")


@pytest.mark.costly
def test_the_ensemble_is_at_least_as_good_as_the_best_cell(run, tmp_path, capsys):
    out = tmp_path / "out"
    assert main([str(run), "--size", "3", "--out", str(out)]) == 0
    first, *_, last, command = capsys.readouterr().out.splitlines()
    found = Mixture.load(out)
    assert 1 <= len(found.weights) <= 3 and sum(found.weights) == pytest.approx(1)
    distance, of_best = float(first.split()[-1]), float(last.partition("distance ")[2].partition(";")[0])
    assert distance <= of_best
    assert generate([*command.split()[2:-1], str(tmp_path / "samples.png"), "--count", "9"]) == 0
    assert (tmp_path / "samples.png").stat().st_size > 0


@pytest.mark.costly
def test_a_generator_without_finite_samples_is_left_out(run, tmp_path, capsys):
    files = sorted(run.glob("w*/mixture/*.safetensors"))
    broken = {file.name for file in files if file.name == files[0].name}
    for file in files:
        if file.name in broken:
            save_file({name: tensor * float("nan") for name, tensor in load_file(file).items()}, file)
    assert main([str(run), "--out", str(tmp_path / "out")]) == 0
    cell, _, generation = files[0].stem.split("-")
    assert f"cell {cell}, generation {generation}\n" not in capsys.readouterr().out


def test_a_run_without_mixtures_is_refused_with_one_line(run, tmp_path, capsys):
    for file in run.glob("w*/mixture.yaml"):
        file.unlink()
    assert main([str(run), "--out", str(tmp_path / "out")]) == 2
    assert capsys.readouterr().err.count("\n") == 1 and not (tmp_path / "out").exists()
