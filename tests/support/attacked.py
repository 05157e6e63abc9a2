"""Run folders to attack: a few workers have learnt their small shards by heart, and sent their weights."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

import degan.settings
from degan.data.shard import Shard
from degan.data.sharding import split
from degan.datasets import load
from degan.storage.runs.recordings import Recorder
from degan.training import build

# Of scikit-learn's digits each worker has 36.
WORKERS, BATCH = 40, 12
CLASSIFIER = {"classifier": {"name": "mlp", "hidden": 64, "image_size": 8}, "optimiser": {"lr": 3e-3}}
GAN = {"model": {"name": "mlp", "latent": 4, "hidden": 64, "image_size": 8}, "optimiser": {"discriminator_lr": 3e-3}}


def settings_of(
    learner: dict[str, Any] = CLASSIFIER, workers: int = WORKERS, data: dict[str, Any] | None = None, **mode: Any
) -> degan.settings.Experiment:
    return degan.settings.build(
        {
            "name": "attacked",
            "peers": workers,
            "data": {"name": "digits", "batch_size": BATCH, **(data or {})},
            "mode": {"name": "gossip", "graph": {"kind": "ring"}, "record": {"every": 100}, **mode},
            **learner,
        }
    )


def make_run(
    folder: Path,
    settings: degan.settings.Experiment,
    senders: int = 4,
    steps: Sequence[int] = (100, 200),
    std: float = 0.0,
) -> Path:
    """A run in which the first workers trained alone, and both neighbours on the ring received each vector.

    Args:
        steps: the recorded ones, ascending.
        std: of noise that is new in each step, and that the two neighbours get with opposite signs.
    """
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "experiment.yaml").write_text(degan.settings.dump(settings), encoding="utf-8")
    train = load(settings.data, settings.image_size, "train")
    parts = split(settings.data.split, train.labels, settings.workers, settings.seed, train.people)
    received: dict[int, dict[int, dict[int, np.ndarray]]] = {}
    random = np.random.default_rng(5)
    for sender in range(senders):
        learner = build.build(settings, train.sample_shape, len(train.classes), sender, torch.device("cpu"))
        shard, whole = Shard(train, parts[sender], settings.seed, sender, BATCH), (0, learner.size)
        for step in range(1, steps[-1] + 1):
            learner.apply(whole, learner.gradients(whole, shard.next_batch())[0])
            if step in steps:
                noise = random.normal(scale=std, size=learner.size) if std else np.zeros(learner.size)
                for sign, recipient in ((-1, (sender - 1) % settings.workers), (1, (sender + 1) % settings.workers)):
                    sent = (learner.parameters(whole) + sign * noise).astype(np.float32)
                    received.setdefault(recipient, {}).setdefault(step, {})[sender] = sent
    for recipient, rounds in received.items():
        home = folder / f"w{recipient}"
        home.mkdir()
        recorder = Recorder(home, 1, settings.mode.averaging_rounds, print)
        for round, vectors in rounds.items():
            recorder.write(round, vectors, {})
    return folder
