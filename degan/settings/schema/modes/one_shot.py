"""Settings of the mode one_shot, and of every algorithm whose workers communicate once, after the last step."""

from typing import TYPE_CHECKING, Annotated, Literal, NamedTuple

import msgspec

from degan.errors import SettingsError
from degan.settings.schema.base import Fraction, Natural, Positive, Rate, Seconds, Settings, Share, Weight
from degan.settings.schema.models import OwnTask, Resnet
from degan.settings.schema.modes.base import ModeSettings, Traits

if TYPE_CHECKING:
    from degan.settings.schema.experiment import Experiment


class Recipe(NamedTuple):
    """Hyperparameters of the model inversion: steps, learning rate, and the weights of the loss terms."""

    updates: int
    lr: float
    tv: float
    l2: float
    bn: float


# `custom` has the report's hyperparameters, `paper` follows Yin et al., and `small` is for small images on a CPU.
PRESETS = {
    "custom": Recipe(1000, 0.1, 1e-3, 0.0, 10.0),
    "paper": Recipe(2000, 0.05, 2.5e-5, 3e-8, 10.0),
    "small": Recipe(100, 0.1, 1e-3, 0.0, 1.0),
}


class Inversion(Settings, frozen=True, tag_field="kind", tag="inversion"):
    """Images optimised to match the teachers' outputs and running statistics; `preset` fills in unset values."""

    preset: Literal["custom", "paper", "small"] = "custom"
    """Values for `updates`, `lr`, `tv`, `l2` and `bn`. `custom`: 1000, 0.1, 0.001, 0, 10. `paper`: 2000, 0.05,
    0.000025, 0.00000003, 10. `small`: 100, 0.1, 0.001, 0, 1."""
    updates: Positive | None = None
    """Steps of the optimiser for a batch of images."""
    lr: Rate | None = None
    """Learning rate of that optimiser."""
    tv: Weight | None = None
    """Weight of the total variation loss."""
    l2: Weight | None = None
    """Weight of the images' norm."""
    bn: Weight | None = None
    """Weight of the distance from the statistics of the teacher's BatchNorm layers."""
    compete: Weight = 10.0
    """Weight of the agreement of teacher and student: the higher, the more the images are those that the student gets
    wrong. 0 disables it."""
    js: Literal["released", "true"] = "released"
    """The divergence for `compete`: as the released code has it, or the true one."""
    jitter: Natural = 2
    """In each step the images move by at most this many pixels."""
    adam_reset: bool = True
    """Whether Adam's state is reset for each batch."""
    keep: Literal["best", "last"] = "best"
    """Which images are kept: those of the lowest loss, or the last ones."""
    start: Literal["noise", "generator"] = "noise"
    """`noise`, or the images of the teacher's own `generator`, whose latents take the first quarter of the steps."""

    @property
    def recipe(self) -> Recipe:
        """The preset, overridden by any values that are set explicitly."""
        explicit = {name: getattr(self, name) for name in Recipe._fields}
        return PRESETS[self.preset]._replace(**{name: value for name, value in explicit.items() if value is not None})


class Generators(Settings, frozen=True, tag_field="kind", tag="generators"):
    """Images from the workers' own small GANs, which are sent with the teachers."""


class Cycle(Settings, frozen=True, tag_field="kind", tag="cycle"):
    """Each batch comes from the next teacher; with `mask` it has only that teacher's classes."""

    mask: bool = True
    """Whether a batch has the classes of its teacher alone."""


class Sample(Settings, frozen=True, tag_field="kind", tag="sample"):
    """In each update `count` random teachers judge the batch."""

    count: Positive = 3
    """Teachers that judge a step, redrawn each time."""
    class_weights: Literal["none", "within", "across"] = "none"
    """Weight of a teacher's prediction for a class. `none`: always the same. `within`: by the shares of its own
    classes. `across`: by its share of all samples of the class."""


class Student(Settings, frozen=True):
    """The student: SGD on a pool of images that grows during training."""

    epochs: Positive = 300
    """Epochs of the student."""
    epoch_steps: Positive = 195
    """Steps in an epoch."""
    batch: Annotated[int, msgspec.Meta(ge=2, le=65536)] = 256
    """Batch size, for synthesis and for training."""
    first_batches: Positive = 50
    """Batches of images before the first epoch."""
    new_batches: Natural = 2
    """New batches before each epoch."""
    lr: Rate = 0.1
    """Learning rate."""
    momentum: Fraction = 0.9
    """Momentum."""
    weight_decay: Weight = 5e-4
    """Weight decay."""
    drops: tuple[Positive, ...] = (150, 250)
    """After these epochs the learning rate falls to a tenth."""
    labels: Literal["hard", "soft"] = "hard"
    """`hard`: the classes of the images. `soft`: the teachers' predictions."""
    temperature: Rate = 4.0
    """Temperature of soft labels."""
    ensemble: Literal["counts", "uniform", "learned"] = "counts"
    """Weight of each teacher's prediction: by its samples of the class, uniform, or by weights that are fitted to the
    first images."""
    augment: Literal["crop_and_flip", "crop", "none"] = "crop_and_flip"
    """Random shifts of up to four pixels, with or without flips."""
    own_data: bool = False
    """Whether a student also learns from its worker's real images."""
    class_weights: list[Weight] | None = None
    """Weight of each class in the student's loss, in label order."""


class AtTheEnd(ModeSettings, frozen=True, tag="at_the_end"):
    """Each worker trains alone, and gives vectors to all others after the last step."""

    codec: Literal["raw", "float16", "int8"] = "float16"
    """Encoding of a bundle's weights. BatchNorm statistics are sent uncompressed."""
    share_histograms: bool = True
    """Whether a bundle has the number of its worker's samples of each class. Otherwise it has only the classes."""
    quorum: Share = 0.5
    """At the deadline, a student begins with the bundles of this share of the workers."""
    deadline_s: Seconds | None = None
    """How long a student waits for the bundles of all. `null`: until no missing worker has taken a step for an hour."""

    @property
    def has_generators(self) -> bool:
        """Whether each worker trains a small GAN in addition to its classifier."""
        return False

    def gathers(self, worker: int) -> bool:
        """Whether a worker waits for the vectors of the others."""
        return True

    @property
    def traits(self) -> Traits:
        return Traits(exchanges_at_end=True)

    def check(self, experiment: Experiment) -> None:
        """All combinations of these settings are valid."""


class OneShot(AtTheEnd, frozen=True, tag="one_shot"):
    """Each worker trains a teacher on its own data and publishes it once; students learn from all teachers."""

    students: Literal["all"] | list[Natural] = "all"
    """Workers that train a student: all, or a list of numbers."""
    by: Inversion | Generators = Inversion()
    """How images are synthesised."""
    teachers: Cycle | Sample = Cycle()
    """Which teachers a batch of images comes from."""
    student: Student = Student()
    generator: Literal["mlp", "dcgan"] = "mlp"
    """The small GAN of each worker, where images come from GANs or begin with them."""
    cooperate: bool = False
    """Whether the students share the work: each batch of images is made by one of them, and read by the others."""

    @property
    def has_generators(self) -> bool:
        """Whether each worker trains a GAN in addition to its teacher."""
        return isinstance(self.by, Generators) or self.by.start == "generator"

    def gathers(self, worker: int) -> bool:
        """Whether a worker trains a student."""
        return self.students == "all" or worker in self.students

    @property
    def traits(self) -> Traits:
        return Traits(exchanges_at_end=True, distils=True)

    def check(self, experiment: Experiment) -> None:
        """Refuse settings that do not fit together.

        Raises:
            SettingsError: names the key.
        """
        network = experiment.classifier
        if network is None:
            raise SettingsError("mode.name: one_shot distils classifiers; give a classifier instead of a model")
        if isinstance(network, OwnTask):
            raise SettingsError(
                "mode.name: one_shot distils classifiers of images, but your model has a loss of its own; rename "
                "the function model to classifier, or use gossip or federated"
            )
        has_statistics = isinstance(network, Resnet) and network.norm == "batch"
        if isinstance(self.by, Inversion) and self.by.recipe.bn and not has_statistics:
            raise SettingsError(
                "mode.by.bn: the inversion needs the running statistics of BatchNorm, and this classifier has none; "
                "use classifier: {name: resnet, norm: batch}, mode.by.bn: 0, or mode.by: {kind: generators}"
            )
        if self.students != "all":
            if not self.students:
                raise SettingsError("mode.students: empty; list workers, or write all")
            if (last := max(self.students)) >= experiment.workers:
                raise SettingsError(
                    f"mode.students: there is no worker {last}; the last one is {experiment.workers - 1}"
                )
        if self.cooperate:
            if not isinstance(self.by, Inversion):
                raise SettingsError("mode.cooperate: generating images is faster than sending them; leave it out")
            if not self.by.adam_reset:
                raise SettingsError(
                    "mode.cooperate: with mode.by.adam_reset: false each batch depends on the previous one; "
                    "leave one of them out"
                )
            if self.student.own_data:
                raise SettingsError(
                    "mode.cooperate: students with mode.student.own_data differ, and need different images; "
                    "leave one of them out"
                )
        if isinstance(self.teachers, Sample) and self.teachers.count > experiment.workers:
            raise SettingsError(
                f"mode.teachers.count: {self.teachers.count}, but there are only {experiment.workers} teachers"
            )
        image_size = getattr(network, "image_size", 0)
        if self.has_generators and self.generator == "dcgan" and image_size not in (32, 64):
            raise SettingsError(
                "mode.generator: dcgan makes images of 32 or 64 pixels, but the classifier takes "
                f"{image_size}; use mlp, or classifier.image_size: 32"
            )
