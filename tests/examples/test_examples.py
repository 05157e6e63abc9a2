"""The examples run, and what they compute is right."""

import contextlib
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from safetensors.torch import load_file

import degan
from degan import user_code
from degan.example_files import algorithm, two_intervals
from tests.degan.features.script.scripts import Sites
from tests.support import wheels

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


@pytest.fixture
def ran(installed, tmp_path):
    """Runs the wheel's Python in a folder that has only the examples; returns its output."""
    wheels.run(installed / "degan", "examples", cwd=tmp_path)

    def run(*words: object) -> str:
        command = [installed / "python", *map(str, words)]
        done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, env=wheels.clean())
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


def shortened(file: Path, steps: int) -> Path:
    text, count = re.subn(r'"steps": \d+', f'"steps": {steps}', file.read_text())
    assert count == 1
    file.write_text(text)
    return file


def lines(name: str) -> int:
    return sum(bool(line.strip()) for line in (EXAMPLES / name).read_text().splitlines())


@pytest.mark.slow
def test_three_workers_find_the_line_that_none_of_them_sees(ran, redis_url):
    with ThreadPoolExecutor() as pool:
        said = list(pool.map(lambda worker: ran("examples/average.py", worker, *[redis_url] * 3), range(3)))
    assert all("y = 3.00 x + 1.00" in text for text in said) and lines("average.py") <= 15


@pytest.mark.slow
@pytest.mark.parametrize("name", ["DPSGD", "Momentum", "Server", "Gradients"])
def test_each_algorithm_of_the_file_to_begin_with_learns(name, tmp_path):
    settings = {
        "peers": 2,
        "data": {"name": "digits", "batch_size": 32},
        "classifier": {"name": "mlp", "image_size": 8, "hidden": 32},
        "optimiser": {"lr": 0.01},
        "run": {"steps": 10, "evaluate_every": 10, "snapshot_every": 0},
    }
    run = degan.train(settings, algorithm=getattr(algorithm, name), out=tmp_path / "run", processes=False)
    user_code.give({})
    before, after = (
        next(line["value"] for line in run.metrics() if line["metric"] == "accuracy" and line["step"] == step)
        for step in (0, 10)
    )
    assert after > before + 0.2


@pytest.mark.slow
def test_own_networks_and_data_in_a_script(ran, tmp_path):
    assert "16 digits of (1, 8, 8)" in ran(shortened(tmp_path / "examples/own_gan.py", 30))
    assert lines("own_gan.py") < 40 and (tmp_path / "runs" / "own-digits" / "report.html").is_file()


@pytest.mark.slow
def test_a_federated_classifier_in_a_script(ran, tmp_path):
    said = ran(shortened(tmp_path / "examples/federated_classifier.py", 50)).splitlines()[-1]
    assert float(said.partition("%")[0]) > 85 and "test images" in said
    assert lines("federated_classifier.py") < 40


@pytest.mark.slow
def test_own_networks_and_data_from_the_command_line(ran, tmp_path):
    code, short = ("--code", "examples/my_gan.py"), ("--set", "run.steps=20", "--set", "run.evaluate_samples=64")
    ran("-m", "launch", "local", "demo", *code, *short, "--out", "run")
    ran("-m", "degan", "generate", "run", *code, "--out", "samples.png")
    ran("-m", "degan", "evaluate", "run", *code)
    assert (tmp_path / "samples.png").is_file()


@pytest.mark.slow
def test_a_gan_script_exchanges_both_networks_in_every_step(tmp_path, redis_url):
    run = Sites(tmp_path, redis_url, 2, "mode.name=partial_exchange", "mode.codec=sign", "run.steps=20")
    run.script.write_text((EXAMPLES / "gan_steps.py").read_text())
    with contextlib.closing(run):
        assert run.train() == [0, 0]
    one, other = map(load_file, run.run.glob("w*/checkpoints/*/model.safetensors"))
    assert {name.partition(".")[0] for name in one} == {"generator", "discriminator", "ema"}
    assert all(one[name].equal(other[name]) for name in one) and (run.run / "w0/out/digits.png").is_file()


def test_the_value_of_two_intervals_is_that_of_samples():
    random = np.random.default_rng(1)
    for _ in range(5):
        means, bounds = np.sort(random.uniform(-4, 4, 2)), np.sort(random.uniform(-4, 4, 4))

        def sampled_share(centres, bounds=bounds):
            samples = random.choice(centres, 200_000) + random.standard_normal(200_000)
            # An odd number of bounds below a sample means that it is in an interval.
            return np.mean(np.searchsorted(bounds, samples) % 2)

        expected = sampled_share(two_intervals.TRUE_MEANS) - sampled_share(means)
        # Five standard errors of the difference.
        assert two_intervals.value(means, bounds) == pytest.approx(expected, abs=5 * np.sqrt(0.5 / 200_000))


def test_no_discriminator_of_two_intervals_beats_the_best_one():
    random = np.random.default_rng(2)
    means = np.sort(random.uniform(-4, 4, (20, 2)))
    best = two_intervals.value(means, two_intervals.best_bounds(means))
    others = np.sort(random.uniform(-6, 6, (5_000, 1, 4)))
    assert (two_intervals.value(means, others) <= best + 1e-3).all()
    # The largest value is the total variation between the data and the generator.
    line = np.linspace(-12, 12, 4_801)
    distance = np.abs(two_intervals.surplus(line, means)).sum(axis=1) * (line[1] - line[0]) / 2
    assert best == pytest.approx(distance, abs=1e-3)


@pytest.mark.slow
def test_against_the_best_discriminator_every_start_finds_the_true_means():
    means = np.array([[-3.0, -2.0], [-1.0, 1.0], [2.0, 4.0]])
    assert (two_intervals.outcomes(means) == [1, 2, 1]).all()
    assert (two_intervals.outcomes(two_intervals.descend(means)) == 0).all()


def test_coevolution_brings_a_generator_nearer(monkeypatch):
    monkeypatch.setattr(two_intervals, "GENERATIONS", 30)
    random = np.random.default_rng(3)
    means, bounds = np.array([-0.5, 0.5]), np.sort(random.uniform(-4, 4, (10, 4)))
    for is_parallel in (False, True):
        last = two_intervals.fittest(two_intervals.coevolve(means, bounds, is_parallel, random)[None])
        first, now = (two_intervals.value(m, two_intervals.best_bounds(m)) for m in (means[None], last))
        assert now < first / 2


@pytest.mark.slow
def test_the_table_of_two_intervals_has_shares(monkeypatch, capsys):
    monkeypatch.setattr(two_intervals, "GENERATIONS", 3)
    two_intervals.main(["--starts", "4", "--seed", "5"])
    head, _, *rows = [line.strip("| ").split("|") for line in capsys.readouterr().out.splitlines()]
    assert head[0].strip() == "share of 4 starts"
    assert len(rows) == 5
    for _, *cells in rows:
        shares = [float(cell) for cell in cells]
        assert all(0 <= share <= 1 for share in shares)
        assert sum(shares) == pytest.approx(1)


@pytest.mark.parametrize("options", [["--starts", "0"], ["--seed", "-1"]])
def test_a_study_without_starts_is_refused_in_one_line(options, capsys):
    with pytest.raises(SystemExit, match="2"):
        two_intervals.main(options)
    assert "has to be at least 1" in capsys.readouterr().err
