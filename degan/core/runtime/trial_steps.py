"""Steps on one batch, as a worker takes them, for the plan and the doctor. On a GPU they are captured."""

from msgspec.structs import replace

from degan.core.runtime.training import Training
from degan.data.base import Batch
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import MAX_REFRESH_EVERY
from degan.training.device import capture
from degan.training.learner.gradient_learner import GradientLearner


def typical(settings: Experiment) -> Experiment:
    """The settings of a typical step: after the warm start, and between two of SOAP's refreshes."""
    traits = settings.mode.traits
    has_own_steps = traits.uses_peer_discriminators or traits.evolves
    return replace(
        settings,
        regularisation=replace(settings.regularisation, warm_start=0),
        optimiser=replace(settings.optimiser, refresh_every=MAX_REFRESH_EVERY),
        capture=False if has_own_steps else settings.capture,
    )


class TrialSteps:
    """Trains a learner that was built from `typical` settings."""

    def __init__(self, learner: GradientLearner, batch: Batch):
        self._learner = learner
        self._batch = batch._replace(samples=batch.samples.to(learner.device))
        self._training = Training(learner.settings, learner, lambda line: None, steps=1)
        self._training.time_s = None
        self._training.copies = False
        self._training.may_lag = True

    def warm_up(self) -> None:
        """The first step prepares the kernels, and the next ones the recording."""
        self.take(1 + capture.EAGER_STEPS + capture.CHECKED_STEPS if self._learner.masks else 1)

    def take(self, steps: int) -> None:
        """Take so many steps, and wait for the device."""
        training = self._training
        for _ in range(steps):
            training.begin(lambda: self._batch)
            if self._learner.settings.mode.traits.exchanges_gradients:
                training.apply(training.gradient())
            else:
                training.train()
            training.end()
        training.settle()
