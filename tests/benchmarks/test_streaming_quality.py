"""`benchmarks.streaming.quality`: its arithmetic against independent ones, and the docs against its stored runs."""

from pathlib import Path

import numpy as np
import pytest
import scipy.linalg
import torch
from torch.nn import functional as F

from benchmarks.streaming.quality import report, tasks, text
from benchmarks.streaming.quality.__main__ import RESULTS, main
from benchmarks.streaming.quality.simulation import POINTS, Setting, Stream, pass_starts, simulate
from benchmarks.streaming.quality.study import SEARCHES, SEEDS, STREAM, TUNING_SEED, Study
from degan.planning.links import MAX_DELAY_STEPS, SLACK

ROOT = Path(__file__).resolve().parents[2]


def in_torch(mlp):
    """A copy of an MLP: its function, and its parameters in the order of its vector."""
    layers = [[torch.tensor(values, requires_grad=True) for values in layer] for layer in mlp.layers]

    def forward(values):
        for index, (matrix, bias) in enumerate(layers):
            values = (F.leaky_relu(values, 0.2) if index else values) @ matrix + bias
        return values

    return forward, [values for layer in layers for values in layer]


def adam(parameters, betas):
    """PyTorch's Adam, as a function of the loss and the rate."""
    optimiser = torch.optim.Adam(parameters, betas=betas)

    def descend(loss, rate):
        optimiser.param_groups[0]["lr"] = rate
        optimiser.zero_grad()
        loss.backward()
        optimiser.step()

    return descend


def assert_same_update(weights, parameters, initial):
    expected = torch.cat([values.detach().flatten() for values in parameters]).numpy()
    assert np.linalg.norm(weights - expected) < 0.01 * np.linalg.norm(expected - initial)


@pytest.mark.slow
def test_the_language_model_trains_as_in_pytorch():
    shard = np.random.default_rng(0).integers(text.CHARACTERS, size=(3, text.BLOCK))
    learner, random = text.TextLearner(shard, 0.01, 5, 0), np.random.default_rng([5, 1])
    initial = learner.weights.copy()
    embeddings = torch.tensor(learner.embeddings, requires_grad=True)
    predict, parameters = in_torch(learner.predictor)
    descend = adam([embeddings, *parameters], (0.9, 0.999))

    for progress, rate in ((0, 0.01), (0.5, 0.01), (0.9, 0.003)):
        learner.step(progress)
        windows = torch.tensor(text.draw_windows(shard, text.TEXT_BATCH, random))
        descend(F.cross_entropy(predict(embeddings[windows[:, :-1]].flatten(1)), windows[:, -1]), rate)
    assert_same_update(learner.weights, [embeddings, *parameters], initial)


@pytest.mark.slow
def test_the_gan_trains_as_in_pytorch():
    shard = np.random.default_rng(0).uniform(-1, 1, (50, tasks.PIXELS)).astype(np.float32)
    learner, random = tasks.GanLearner(shard, 0.003, 5, 0), np.random.default_rng([5, 1])
    initial = learner.weights.copy()
    generate, first = in_torch(learner.generator)
    judge, second = in_torch(learner.discriminator)
    descend_generator, descend_discriminator = adam(first, (0.0, 0.99)), adam(second, (0.0, 0.99))

    for _ in range(3):
        learner.step(0)
        reals = torch.tensor(shard[random.integers(len(shard), size=tasks.IMAGE_BATCH)])
        fakes = generate(torch.tensor(random.standard_normal((tasks.IMAGE_BATCH, tasks.LATENT), np.float32))).tanh()
        descend_discriminator((F.softplus(-judge(reals)) + F.softplus(judge(fakes.detach()))).mean(), 0.003)
        descend_generator(F.softplus(-judge(fakes)).mean(), 0.003)
    assert_same_update(learner.weights, first + second, initial)


@pytest.mark.slow
def test_the_distance_is_that_of_scipy(tmp_path):
    raw, random = tmp_path / "MNIST" / "raw", np.random.default_rng(0)
    raw.mkdir(parents=True)
    for name in ("train", "t10k"):
        (raw / f"{name}-images-idx3-ubyte").write_bytes(random.bytes(16 + 300 * 28 * 28))
    (raw / "train-labels-idx1-ubyte").write_bytes(bytes(8) + bytes(range(10)) * 30)

    digits = tasks.Digits(tmp_path)
    images = 0.5 * digits.train[:200]
    first, second = (digits.classifier.features(some).astype(np.float64) for some in (images, digits.test))
    a, b = np.cov(first.T), np.cov(second.T)
    expected = ((first.mean(0) - second.mean(0)) ** 2).sum() + np.trace(a + b - 2 * scipy.linalg.sqrtm(a @ b).real)
    assert digits.distance(images) == pytest.approx(expected, rel=1e-5)


@pytest.mark.parametrize(
    ("setting", "starts"),
    [
        (Setting(0, period=10), [0, 60]),
        (Setting(0, period=20, mean_cost=0), [0, 20, 40, 60]),
        (Setting(0, period=12, parts=4, slack=2), [0, 12, 24, 36, 48, 60]),
        (Setting(0, period=12, parts=4, slack=1), [0, 12, 26, 40, 54, 68]),
        # No slack hides a link that is too slow for the passes.
        (Setting(0, period=6, parts=4, slack=2), [0, 6, 12, 20, 32, 44, 56, 68]),
    ],
)
def test_workers_wait_only_for_a_mean_that_is_due(setting, starts):
    assert pass_starts(setting, 80) == starts


def test_a_part_arrives_after_the_slack_weighted_by_work_and_later_steps_stay():
    weights = [np.zeros(2, np.float32), np.zeros(2, np.float32)]
    stream = Stream(weights, Setting(0, parts=2, slack=1, outer_lr=0.5, outer_momentum=0.5))
    for work in ([3, 1], [1, 3]):
        weights[0] += 4
        weights[1] += 8
        stream.exchange(np.array(work))

    # The means are 5 and 12, and the first outer step multiplies by 0.5 x (1 + 0.5).
    assert np.array(weights).tolist() == [[3.75 + 4, 8], [3.75 + 8, 16]]
    stream.drain()
    assert np.array(weights).tolist() == [[3.75 + 4, 9], [3.75 + 8, 9]]


@pytest.mark.slow
def test_a_short_run_learns_and_counts_the_steps_of_the_slowest():
    setting = Setting(0.005, mean_cost=4, period=12, has_equal_steps=True)
    curve, goodput = simulate(text.Text(), setting, 0, duration=30)
    assert len(curve) == POINTS and curve[-1] < curve[0] - 0.3
    assert goodput == pytest.approx(2 * 4 * 4 / (30 * 17 / 6))


def test_the_search_plans_have_equally_many_trials_and_a_seed_of_their_own():
    assert len({len(search.changes) for searches in SEARCHES.values() for search in searches.values()}) == 1
    assert TUNING_SEED not in SEEDS


@pytest.mark.parametrize("duration", report.DURATIONS)
def test_the_stored_runs_support_the_doctors_limit_on_the_delay(duration):
    study = Study(RESULTS)
    late = study.tuned("text", STREAM)._replace(period=MAX_DELAY_STEPS // SLACK, slack=SLACK)
    together, alone = (
        [study.result("text", setting, seed, duration) for seed in SEEDS]
        for setting in (late, report.best_alone(study, duration))
    )
    assert min(alone) - max(together) > max(np.ptp(alone), np.ptp(together))


def test_the_tables_and_the_plot_of_the_docs_match_the_stored_runs():
    study = Study(RESULTS)
    pages = "".join(
        (ROOT / page).read_text(encoding="utf-8") for page in ("docs/results.md", "benchmarks/streaming/README.md")
    )
    for table in report.TABLES:
        assert table(study) in pages
    assert report.plot(study) == (ROOT / "docs" / "streaming-quality.svg").read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("words", "named"),
    [(["--results", "none"], "--data"), (["--data", "."], "--data"), (["--plot", "a.png"], "--plot")],
)
def test_invalid_options_are_refused(words, named, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(SystemExit) as raised:
        main(words)
    assert raised.value.code == 2 and named in capsys.readouterr().err.splitlines()[-1]
