"""Small teachers of the digits and the stages after the exchange, without any run."""

import numpy as np
import torch

import degan.settings
from degan.core.runtime.final_exchange.bundle import Bundle
from degan.data.shard import Shard
from degan.data.sharding import split
from degan.datasets import dataset, load
from degan.features.one_shot.parts import build_gan
from degan.features.one_shot.stages import Stages
from degan.features.one_shot.teachers import Teacher
from degan.metrics.evaluators import create_evaluator
from degan.training.build import build

CPU = torch.device("cpu")
SHAPE, CLASSES = (1, 8, 8), 10
STUDENT = {"epochs": 2, "epoch_steps": 4, "batch": 16, "first_batches": 2, "new_batches": 1, "augment": "crop"}


def experiment(workers=2, split=None, student=None, steps=6, lease_s=1, **mode):
    """The settings of a one-shot run; `mode` has settings of the mode, and `student` those of its student."""
    by = {"kind": "inversion", "preset": "small", "updates": 3}
    return degan.settings.build(
        {
            "name": "distilled",
            "peers": workers,
            "data": {"name": "digits", "batch_size": 16, "split": split or {"kind": "iid"}},
            "classifier": {"name": "resnet", "depth": 8, "width": 8, "norm": "batch", "image_size": 8},
            "mode": {"name": "one_shot", "by": by, "student": {**STUDENT, **(student or {})}, "deadline_s": 20, **mode},
            "bus": {"lease_s": lease_s},
            "run": {
                "steps": steps,
                "evaluate_every": 0,
                "evaluate_samples": 64,
                "snapshot_every": 0,
                "checkpoint_every": 3,
            },
        }
    )


class World:
    """The shards of an experiment, and a teacher for each, trained for a few steps."""

    def __init__(self, settings, steps=12):
        self.settings = settings
        source = load(settings.data, 8, "train")
        parts = split(settings.data.split, source.labels, settings.workers, settings.seed, source.people)
        self.shards = [Shard(source, part, 1, worker, 16) for worker, part in enumerate(parts)]
        self.evaluator = create_evaluator(dataset, settings, None, CPU, source)
        self.bundles = [self._bundle(worker, source.labels[part], steps) for worker, part in enumerate(parts)]

    def _bundle(self, worker, labels, steps):
        learner = self.learner()
        for _ in range(steps):
            whole = (0, learner.size)
            learner.apply(whole, learner.gradients(whole, self.shards[worker].next_batch())[0])
        vectors = learner.state(["classifier", "classifier.buffers"])[0]
        pair = build_gan(self.settings, learner, worker)
        if pair is not None:
            vectors |= pair.state(["ema", "ema.buffers"])[0]
        counts = tuple(np.bincount(labels, minlength=CLASSES).astype(float))
        return Bundle(worker, vectors, counts, 0.5, (-0.4,), (0.7,))

    def learner(self):
        return build(self.settings, SHAPE, CLASSES, 0, CPU)

    def teachers(self, settings=None):
        return [Teacher(settings or self.settings, bundle, SHAPE, CPU) for bundle in self.bundles]

    def stages(self, home, settings=None, worker=0, **more):
        settings = settings or self.settings
        return Stages(settings, home, self.bundles, SHAPE, self.shards[worker], self.evaluator, CPU, print, **more)
