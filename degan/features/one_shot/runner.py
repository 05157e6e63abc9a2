"""The runner of the mode `one_shot`: an `OnEnd` with an auxiliary GAN beside the teacher, and a student at the end."""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import numpy as np

from degan.core.runtime.context import Context
from degan.core.runtime.final_exchange.bundles import BundleLayout
from degan.core.runtime.final_exchange.runner import EndRunner
from degan.core.runtime.mode import Arrays
from degan.core.runtime.program import Program
from degan.core.runtime.rehearsal import Rehearsal
from degan.core.runtime.requirements import Requirements
from degan.data.base import Batch
from degan.errors import UsageError
from degan.features.one_shot.auxiliary_gan import AuxiliaryGan
from degan.features.one_shot.cooperation import MAX_SHARED_BATCHES, Cooperation
from degan.features.one_shot.parts import build_gan
from degan.features.one_shot.pool import FOLDER as POOL
from degan.features.one_shot.stages import Stages, read_bundles
from degan.metrics.task_evaluator import TaskEvaluator
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.one_shot import OneShot
from degan.training.learner.protocol import Learner, SteppedLearner
from degan.training.optim import names
from degan.training.optim.names import AVERAGE
from degan.utils.command_names import resume_option
from peers.bus.interface import Bus


class Distillation:
    """Trains one worker's student from the teachers in its folder; `OneShot.distillation`.

    Args:
        bus: the connection to the other students; None if no Redis answers.
    """

    def __init__(self, context: Context, bus: Bus | None):
        self._context, self._bus = context, bus

    def run(self) -> None:
        """Train the student, or resume its training. Raises as `Stages`."""
        if not self._stages().run():
            self._context.log(f"stopped; its files stay, and {resume_option()} continues from them")

    def _stages(self) -> Stages:
        context, settings = self._context, self._context.settings
        mode = settings.mode_as(OneShot)
        learner = context.learner
        evaluator = context.evaluator
        assert isinstance(evaluator, TaskEvaluator), "a teacher is a classifier"
        assert context.home is not None, "a worker has a folder"
        cooperation = None
        if mode.cooperate and self._bus is not None:
            cooperation = Cooperation(
                self._bus,
                [number for number in range(settings.workers) if mode.gathers(number)],
                (mode.student.batch, *learner.sample_shape),
                learner.classes,
                context.home / POOL / "ahead",
                context.log,
            )
        return Stages(
            settings,
            context.home,
            read_bundles(settings, context.home, learner),
            learner.sample_shape,
            context.shard,
            evaluator,
            learner.device,
            context.log,
            context.tell,
            context.is_leaving,
            cooperation,
        )


class OneShotRunner(EndRunner):
    """See `degan.core.runtime.mode.Mode`."""

    def __init__(self, program: Program, context: Context, bus: Bus | None, record: dict[str, Any]):
        super().__init__(program, context, bus, record)
        pair = build_gan(context.settings, context.learner, context.worker)
        self._auxiliary_gan = None if pair is None else AuxiliaryGan(context.settings, pair, context.log)
        self.driver.provide(distillation=Distillation(context, bus))

    @classmethod
    def needs(cls, program: Program, learner: Learner) -> Requirements:
        """A worker's bundle, and the images that it makes for the other students."""
        needed = super().needs(program, learner)
        mode = program.settings.mode_as(OneShot)
        image_bytes = MAX_SHARED_BATCHES * mode.student.batch * math.prod(learner.sample_shape) if mode.cooperate else 0
        return dataclasses.replace(needed, state_bytes=needed.state_bytes + image_bytes)

    @classmethod
    def layout_of(cls, settings: Experiment, learner: Learner, rehearsal: Rehearsal) -> BundleLayout:
        """Lay out the teacher and the auxiliary GAN's generator. Raises UsageError: the samples are not images."""
        if len(learner.sample_shape) != 3:
            raise UsageError(
                f"mode.name: one_shot needs image data, but the samples have the shape {tuple(learner.sample_shape)}; "
                "choose another mode, such as federated"
            )
        pair = build_gan(settings, learner, 0)
        if pair is None:
            return super().layout_of(settings, learner, rehearsal)
        sizes = rehearsal.given | {AVERAGE: names.size_of(pair.sizes, names.ema_vectors(pair.sizes))}
        return BundleLayout(sizes, learner.sizes | pair.sizes, (learner.size, learner.statistics().size))

    def restore(self, step: int, arrays: Arrays, values: dict[str, Any]) -> int:
        if step and self._auxiliary_gan is not None:
            self._auxiliary_gan.load(arrays, values)
        super().restore(step, arrays, values)

        # The student needs only the bundles. A derived algorithm may need more, and repeats its last steps.
        settings, learner = self.context.settings, self.context.learner
        if not self.bundles.is_kept or self.bundles.is_withheld or settings.mode.is_own:
            return step
        vectors = self.bundles.own().vectors
        learner.load({name: vectors[name] for name in learner.sizes if name in vectors}, {})
        return settings.run.steps

    def step(self, step: int, next_batch: Callable[[], Batch], is_sync_point: bool) -> dict[str, float]:
        if self._auxiliary_gan is None:
            return super().step(step, next_batch, is_sync_point)
        batches: list[Batch] = []

        def draw() -> Batch:
            batches.append(next_batch())
            return batches[-1]

        return super().step(step, draw, is_sync_point) | self._auxiliary_gan.train(step, batches)

    def gan(self) -> SteppedLearner:
        assert self._auxiliary_gan is not None, "the settings have given each worker a GAN"
        return self._auxiliary_gan.pair

    def give(self) -> dict[str, np.ndarray]:
        vectors = super().give()
        return vectors if self._auxiliary_gan is None else vectors | {AVERAGE: self._auxiliary_gan.generator()}

    def state(self) -> tuple[Arrays, dict[str, Any]]:
        arrays, values = ({}, {}) if self._auxiliary_gan is None else self._auxiliary_gan.state()
        return arrays | self.driver.state(), values
