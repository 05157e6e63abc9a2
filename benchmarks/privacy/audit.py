"""The epsilon of the private recipes, against `dp-accounting` and by a canary.

    python -m benchmarks.privacy.audit [--epsilon 1 3 8] [--trials 2000]

`dp-accounting` pins an old `attrs`, so install it into an environment of its own. It gets the noise that
`NoisySum.release` really adds, and composes all releases. The canary is a patient of 50 huge images, which is in the
data or not; the audit reads every release of the classifier's schedule, and estimates mu from its best test.
"""

import argparse
import importlib.util
import math

import numpy as np

from degan.features.privacy.classifier_recipe import ClassifierRecipe
from degan.features.privacy.gaussian import epsilon_of, mu_of
from degan.features.privacy.generator_recipe import GeneratorRecipe
from degan.features.privacy.noisy_sum import NoisySum, Term, noise_std, patient_weights
from degan.models.private_classifier import PrivateNetwork
from degan.models.private_generator import Generator
from degan.settings.schema.models import RESNET, PrivateGenerator

DELTA, CANARY_IMAGES = 1e-5, 50


def accounted(shares: list[float], mu: float) -> float:
    from dp_accounting import GaussianDpEvent
    from dp_accounting.pld import PLDAccountant

    accountant = PLDAccountant()
    for share in set(shares):
        accountant.compose(GaussianDpEvent(noise_std(mu, share, 1)), shares.count(share))
    return float(accountant.get_epsilon(DELTA))


def audited(shares: list[float], mu: float, trials: int) -> float:
    """The distance between the scores with and without the canary, in their deviations."""
    scores = []
    for canary in (0, CANARY_IMAGES):
        patients = np.concatenate([np.arange(1, 4), np.zeros(canary)])
        rows = np.concatenate([np.full((3, 1), 0.5), np.full((canary, 1), 1e9)])
        site = NoisySum(patient_weights(patients), mu, 1, lambda *amounts: None)
        scores.append([site.release([Term(share, rows) for share in shares]) @ shares for _ in range(trials)])
    return float((np.mean(scores[1]) - np.mean(scores[0])) / np.sqrt(np.var(scores, axis=1).mean()))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epsilon", type=float, nargs="+", default=[1, 3, 8])
    parser.add_argument("--trials", type=int, default=2000)
    words = parser.parse_args()

    recipes = ClassifierRecipe(PrivateNetwork(8, RESNET)), GeneratorRecipe(PrivateGenerator(), Generator(3, 8))
    of_classifier, of_generator = ([one.share for stage in recipe.stages for one in stage] for recipe in recipes)
    has_accountant = importlib.util.find_spec("dp_accounting") is not None
    if not has_accountant:
        print("dp-accounting is left out: it is not installed")

    for epsilon in words.epsilon:
        mu = mu_of(epsilon, DELTA)
        found, error = audited(of_classifier, mu, words.trials), 1.96 * math.sqrt((2 + mu**2 / 4) / words.trials)
        low, middle, high = epsilon_of([max(0, found - error), max(0, found), found + error], DELTA)
        line = f"epsilon {epsilon:g}: canary {middle:.2f} (95%: {low:.2f} to {high:.2f})"
        if has_accountant:
            line += f"; dp-accounting {accounted(of_classifier, mu):.4f} (classifier)"
            line += f", {accounted(of_generator, mu):.4f} (generator)"
        print(line)


if __name__ == "__main__":
    main()
