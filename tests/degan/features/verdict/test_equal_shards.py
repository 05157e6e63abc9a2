"""The verdict on shards of one dataset: its false alarms over all workers, and its headline."""

import numpy as np
import pytest

import degan
from degan.features.verdict import baseline, records, verdict_text
from degan.features.verdict.records import Verdict
from degan.metrics import utility
from degan.metrics.comparison import compare_accuracies
from degan.storage.runs.values import Comparison

CASES = 400


def share_with_a_claim(workers: int, corrected_for: int, gain: float, seed_noise: float, runs: int = 500) -> float:
    """The share of runs in which any worker has a gain or a loss; three seeds, as for a GAN."""
    random = np.random.default_rng(0)

    def outcome() -> str:
        # A case that a worker's classifier gets right stays so for all seeds, except for the noise.
        shifts = np.array([0, gain])[:, None, None] + random.normal(0, seed_noise, (2, 3, 1))
        alone, together = random.random((2, 1, CASES)) < 0.8 + shifts
        return compare_accuracies(alone, together, np.arange(CASES), corrected_for).outcome

    return float(np.mean([any(outcome() != "unclear" for _ in range(workers)) for _ in range(runs)]))


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "seed_noise"), [(4, 0.0), (4, 0.02), (8, 0.0)])
def test_one_run_in_twenty_has_a_false_claim(workers, seed_noise):
    # Two standard errors of 500 runs above 5%.
    assert share_with_a_claim(workers, workers, 0.0, seed_noise) <= 0.07
    assert share_with_a_claim(workers, 1, 0.0, seed_noise) > 0.1


def test_a_true_difference_is_still_found():
    assert share_with_a_claim(1, 4, -0.15, 0.0, runs=50) > 0.9


def headline(*bounds: tuple[float, float], **fields) -> str:
    comparisons = [Comparison(1000, 0.867, 0.85, low, high) for low, high in bounds]
    return verdict_text.sentence(
        {f"worker {n}": Verdict(step=1, overall=one, **fields) for n, one in enumerate(comparisons)}
    )


def test_the_headline_says_what_was_measured_and_why_little_is_to_gain():
    unclear, loss, gain = (-0.03, 0.01), (-0.03, -0.01), (0.01, 0.03)
    text = headline(unclear, unclear, has_equal_shards=True)
    assert text.startswith("The accuracy of a small classifier") and "86.7% alone and 85.0% together" in text
    assert "little is to gain" in text and "a loss" not in text.lower()
    assert "a loss for 1 worker" in headline(unclear, loss, has_equal_shards=True)
    assert headline(unclear, has_equal_shards=True, batches=9).startswith("The model's accuracy")
    for other in (
        headline(unclear, unclear),
        headline(gain, has_equal_shards=True),
        headline(loss, has_equal_shards=True, batches=9),
    ):
        assert other.startswith("Training together was") and "little" not in other


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("split", [{"kind": "iid"}, {"kind": "classes", "groups": [[0, 1], [2, 3]]}])
def test_from_the_settings_to_the_verdict(split, tmp_path, monkeypatch):
    counts = []
    monkeypatch.setattr(utility, "STEPS", 2)
    monkeypatch.setattr(
        baseline, "compare_accuracies", lambda *given: counts.append(given[3:]) or compare_accuracies(*given)
    )
    settings = {
        "peers": 2,
        "conditional": True,
        "data": {"name": "digits", "split": split},
        "model": {"name": "mlp", "latent": 4, "hidden": 4, "image_size": 8},
        "run": {"steps": 1, "evaluate_every": 0, "snapshot_every": 0, "baseline": True},
    }
    run = degan.train(settings, out=tmp_path / "run", processes=False)
    assert bool(records.read(run.folder / "w1").has_equal_shards) == (split["kind"] == "iid")
    assert counts.count((2,)) == 2
