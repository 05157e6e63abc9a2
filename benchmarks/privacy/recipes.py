"""The accuracy of the private classifier and the utility of the private generator, by epsilon.

    python -m benchmarks.privacy.recipes classifier|generator DATA [--epsilon 1 3 8] [--runs 3] [--colluders 1] [--grid
    FILE]

DATA is a folder with train/ and test/, or with MNIST/. The recipes and the noise are the product's; the sites are
simulated in one process, each with its own classes, and keep no ledger. The noise has no seed, so runs differ.
Utility is the accuracy on real test images of a small network that has been trained on samples alone.
"""

import argparse
import math
import time
from pathlib import Path

import numpy as np
import torch
from torchvision.utils import save_image

from degan.data.base import Batch
from degan.datasets import load
from degan.features.privacy.classifier_recipe import ClassifierRecipe
from degan.features.privacy.gaussian import mu_of
from degan.features.privacy.generator_recipe import GeneratorRecipe
from degan.features.privacy.noisy_sum import NoisySum, noise_std
from degan.features.privacy.recipe import PrivateRecipe, State, normalise_rows, trainable_tensors
from degan.metrics import utility
from degan.models.private_classifier import PrivateNetwork
from degan.models.private_generator import SIDE, Generator
from degan.settings.schema.data import Data
from degan.settings.schema.models import RESNET, PrivateGenerator

DELTA, SAMPLES_OF_CLASS = 1e-5, 450


def part_of(root: Path, size: int, part: str, most: int) -> Batch:
    data = Data("mnist" if (root / "MNIST").is_dir() else "folder", root=str(root))
    source = load(data, size, "train" if part == "train" else "test")
    return source.batch(np.random.default_rng(0).permutation(len(source))[:most])


def inputs_of(recipe: PrivateRecipe, batch: Batch) -> np.ndarray:
    return np.concatenate([recipe.inputs(images) for images in batch.samples.split(128)])


def released(
    recipe: PrivateRecipe,
    state: State,
    inputs: np.ndarray,
    labels: np.ndarray,
    epsilon: float,
    options: argparse.Namespace,
) -> State:
    """The state after all rounds. An infinite epsilon stands for no noise."""
    mu, sites = mu_of(epsilon, DELTA) if math.isfinite(epsilon) else 1e6, options.sites
    noise_sites = sites - options.colluders if options.colluders else 1
    parts = np.array_split(np.argsort(labels, kind="stable"), sites)
    for stage in range(len(recipe.stages)):
        answers = [
            NoisySum(np.ones(len(part)), mu, noise_sites, lambda *amounts: None).release(
                recipe.terms(stage, state, inputs[part], labels[part])
            )
            for part in parts
        ]
        sums = recipe.split(stage, np.sum(answers, axis=0), math.sqrt(sites) * noise_std(mu, 1, noise_sites))
        state = state | recipe.take(stage, state, sums)
    return state


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("recipe", choices=["classifier", "generator"])
    parser.add_argument("data", type=Path)
    parser.add_argument("--epsilon", type=float, nargs="+", default=[1, 3, 8])
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--sites", type=int, default=4)
    parser.add_argument("--colluders", type=int, default=0, help="share the noise, as in a secure sum")
    parser.add_argument("--images", type=int, default=5000, help="the most training images")
    parser.add_argument("--symmetry", default="none")
    parser.add_argument("--refine-steps", type=int, default=200)
    parser.add_argument("--grid", type=Path, help="for real images, and samples of each epsilon")
    options = parser.parse_args()

    size = 64 if options.recipe == "classifier" else SIDE
    train, test = part_of(options.data, size, "train", options.images), part_of(options.data, size, "test", 2000)
    labels, truth = train.labels.numpy(), test.labels.numpy()
    classes = int(labels.max()) + 1
    print(f"{len(labels)} images; always the largest class: {np.mean(truth == np.bincount(labels).argmax()):.1%}")

    def utility_of(batch: Batch, seed: int) -> float:
        return float(np.mean(utility.predict(utility.train(*batch, classes, seed), test.samples) == truth))

    def row_of(batch: Batch) -> torch.Tensor:
        return torch.cat([batch.samples[batch.labels == label][:2] for label in range(classes)])

    recipe: PrivateRecipe
    network: torch.nn.Module
    if options.recipe == "classifier":
        network = PrivateNetwork(classes, RESNET)
        recipe = ClassifierRecipe(network)
        tested = inputs_of(recipe, test)
    else:
        network = Generator(train.samples.shape[1], classes)
        recipe = GeneratorRecipe(
            PrivateGenerator(symmetry=options.symmetry, refine_steps=options.refine_steps), network
        )
        print(f"trained on the real images: {utility_of(train, 0):.1%}")
    inputs, first, rows = inputs_of(recipe, train), recipe.start() | trainable_tensors(network), [row_of(train)]

    for epsilon in options.epsilon:
        found, began_s = [], time.process_time()
        for run in range(options.runs):
            state = released(recipe, first, inputs, labels, epsilon, options)
            if not isinstance(network, Generator):
                logits = normalise_rows(tested - state["centre"]) @ state["head.weight"].T + state["head.bias"]
                found.append(float(np.mean(logits.argmax(axis=1) == truth)))
                continue
            network.load_state_dict({name: torch.tensor(state[name]) for name in trainable_tensors(network)})
            drawn = torch.arange(classes * SAMPLES_OF_CLASS) % classes
            with torch.no_grad():
                samples = torch.cat([network(torch.randn(len(one), network.latent), one) for one in drawn.split(256)])
            found.append(utility_of(Batch(samples, drawn), run))
            rows += [row_of(Batch(samples, drawn))] if run == 0 else []
        each, seconds = ", ".join(f"{one:.1%}" for one in found), (time.process_time() - began_s) / options.runs
        print(f"epsilon {epsilon:g}: {np.mean(found):.1%} ({each}); {seconds:.0f} CPU-seconds a run", flush=True)
    if options.grid:
        save_image((torch.cat(rows) + 1) / 2, options.grid, nrow=2 * classes)


if __name__ == "__main__":
    main()
