"""The manual's GAN script, `examples/gan_steps.py`: one worker against four, at equal steps.

    python -m benchmarks.more_workers.script_gan [--results FILE] [--seeds 1 2 3]

The workers are real processes. The distance is the Frechet distance of samples to all real digits, in the hidden layer
of a small classifier. Every finished run is a line of the results file, and a run with a line is not repeated.
"""

import argparse
import functools
import sys
from collections.abc import Sequence
from pathlib import Path

import torch
from safetensors.torch import load_file
from sklearn.datasets import load_digits
from torch import nn

from benchmarks import ROOT
from benchmarks.support.local_runs import launch
from benchmarks.support.processes import end_tidily, new_folder
from benchmarks.support.results import Results
from benchmarks.support.table import markdown
from degan.metrics import frechet
from degan.storage.artifacts.learner_state import strip_prefix

STORED = Path(__file__).parent / "results" / "script-gan.jsonl"
STEPS, SAMPLES, SEEDS = 1000, 5000, (1, 2, 3)
# As in docs/own-loop.md.
EXCHANGE = "mode.name=partial_exchange", "mode.parts=4", "mode.slack=2", "mode.codec=sign"
ROWS = {
    "one worker": ("peers=1",),
    "four, shared discriminator": ("peers=4",),
    "four, local discriminators": ("peers=4", "keep_local=[discriminator]"),
}


@functools.cache
def judge() -> tuple[nn.Module, frechet.Gaussian]:
    """The classifier's hidden layer, and the real digits in it."""
    images, labels = (torch.as_tensor(one) for one in load_digits(return_X_y=True))
    images = images.float() / 16
    torch.manual_seed(0)
    hidden = nn.Sequential(nn.Linear(64, 64), nn.ReLU())
    classifier = nn.Sequential(hidden, nn.Linear(64, 10))
    optimiser = torch.optim.Adam(classifier.parameters(), 0.01)
    for _ in range(200):
        optimiser.zero_grad()
        nn.functional.cross_entropy(classifier(images), labels).backward()
        optimiser.step()
    hidden.requires_grad_(False)
    return hidden, frechet.fit(hidden(images).numpy())


def distance_after(words: Sequence[str], seed: int, steps: int) -> float:
    """Train once, and measure the joint EMA."""
    generator = nn.Sequential(nn.Linear(16, 128), nn.ReLU(), nn.Linear(128, 64), nn.Sigmoid()).requires_grad_(False)
    overrides = [part for word in (*EXCHANGE, *words, f"seed={seed}", f"run.steps={steps}") for part in ("--set", word)]
    with new_folder() as folder:
        launch("--script", ROOT / "examples" / "gan_steps.py", "--out", folder / "run", *overrides)
        final = max(folder.glob("run/w0/checkpoints/*/model.safetensors"))
        generator.load_state_dict(strip_prefix("ema.", load_file(final)))

    hidden, real = judge()
    samples = generator(torch.randn(SAMPLES, 16, generator=torch.Generator().manual_seed(0)))
    return frechet.distance(frechet.fit(hidden(samples).numpy()), real)


def table(results: Results, seeds: Sequence[int]) -> str:
    distances = {label: [f"{run['distance']:.1f}" for run in results.of(label, seeds)] for label in ROWS}
    return markdown([{"workers": label, "distance of each seed": ", ".join(row)} for label, row in distances.items()])


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--results", type=Path, default=STORED, metavar="FILE", help="default: the stored runs")
    parser.add_argument("--seeds", type=int, nargs="+", default=SEEDS)
    parser.add_argument("--steps", type=int, default=STEPS)
    options = parser.parse_args(argv)
    end_tidily()
    torch.set_num_threads(1)

    results = Results(options.results, {"steps": options.steps})
    for seed in options.seeds:
        for label, words in ROWS.items():
            if not results.has(label, seed):
                results.add(label, seed, {"distance": round(distance_after(words, seed, options.steps), 3)})
    print(table(results, options.seeds))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
