"""One-shot (Fed_distill): each worker trains a teacher on its own data, and sends it once; students learn from all.

    step      the teacher learns from the worker's own data
    give      the teacher: its weights, the classes that it knows, statistics of its images
    finish    synthesise images from the teachers -> train a student on them -> a comparison

An image starts as noise and is optimised until a teacher is confident of its class and the activations match the
teacher's BatchNorm statistics: it minimises

    CE(T(x), y) + tv TV(x) + l2 ||x|| + bn R(x) + compete (1 - J(T(x), S(x)))

(`degan.features.one_shot.losses`). So the images are those that the student S still gets wrong. With `by: generators`
each worker trains a small GAN beside its teacher, on the same batches, and sends its generator as well. The GANs need
no labels: the teachers label their images.

Invariants: students with the same teachers end with the same weights. After the exchange a student needs no connection,
and resumes from the files in its folder (`degan.features.one_shot.stages`).

Sources: "Dataset Distillation for One-Shot Federated Learning" (project report, EPFL, 2022); Yin et al., "Dreaming to
Distill", CVPR 2020 (arXiv:1912.08795); for `by: generators` also Zhang et al., "DENSE", NeurIPS 2022. Departures: the
report chooses its students by the test set, and its inversion restarts after a crash.
"""

from collections.abc import Mapping

import numpy as np

from degan.algorithms import OnEnd, Received
from degan.features.one_shot.runner import Distillation


class OneShot(OnEnd, zero_copy=True):
    """Each worker trains a teacher alone; its student learns from the teachers of all."""

    # The student of this worker; None in a rehearsal.
    distillation: Distillation | None = None

    def step(self) -> None:
        self.train()

    def give(self) -> Mapping[str, np.ndarray]:
        return {"classifier": self.network("classifier")}

    def finish(self, given: Received) -> None:
        if self.distillation is not None:
            self.distillation.run()
