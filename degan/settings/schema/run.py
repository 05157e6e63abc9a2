"""How long a run is, and how often a worker writes something."""

from typing import Annotated, Literal

import msgspec

from degan.settings.schema.base import AgreedIfSet, Natural, Positive, Private, Rate, Settings

# `run.steps` of a run that only its minutes or epochs end.
UNLIMITED_STEPS = 10**9


class Run(Settings, frozen=True):
    """How long a run is, and how often a worker writes something. An interval of 0 means never."""

    steps: Positive = 2000
    """Steps of the run. In the modes with a leader a step is a round, and in cellular a generation. With `minutes` or
    `epochs` the first limit ends the run, and the steps are unlimited if they are missing or `null`."""
    minutes: AgreedIfSet[Rate | None] = None
    """End the run after [this time](resuming.md#the-length-of-a-run). The start, pauses before a resume and the last
    evaluation do not count. The learning rate schedule follows the time."""
    epochs: AgreedIfSet[Rate | None] = None
    """End the run after [this many passes](resuming.md#the-length-of-a-run) over the training data of all workers
    together."""
    extended_from: Private[str | None] = None
    """The file's limits when `--minutes` [extended the run](resuming.md#training-longer). degan writes this into a
    run's settings, so that the unchanged file resumes the extension."""
    target: AgreedIfSet[Annotated[float, msgspec.Meta(ge=-1e18, le=1e18)] | None] = None
    """End the run at the first evaluation whose validation metric is [at least this good](resuming.md#a-target)."""
    log_every: Private[Positive] = 10
    """Steps between two lines of `stats.jsonl`."""
    log: Private[tuple[Literal["tensorboard", "wandb", "mlflow"], ...]] = ()
    """Trackers that also receive metrics and images: a list of `tensorboard`, `wandb` (offline) and `mlflow`. Each is
    an extra: see [Installation](versions.md#extras)."""
    evaluate_every: Natural = 500
    """Steps between two evaluations."""
    evaluate_samples: Annotated[int, msgspec.Meta(ge=64, le=2**63 - 1)] | None = None
    """Samples per evaluation. Without a value: 5,000 of a generator, 512 with `dinov2`, 500 with `fd_dinov2`, and the
    whole test set for a classifier."""
    evaluate_reals: AgreedIfSet[Annotated[int, msgspec.Meta(ge=64, le=4096)]] = 1024
    """The most training images with which `dinov2` [compares the samples](evaluation.md#image-metrics). Fewer shorten
    the first evaluation, and raise the distance, also that of real images."""
    evaluate_batch_size: Private[Positive | None] = None
    """Batch size of the evaluation. Without a value: `data.batch_size`, and up to 256 for a GAN. It changes no metric,
    and each site decides for itself."""
    metrics: tuple[Literal["kid", "precision_recall", "density_cover", "dinov2", "fd_dinov2", "utility"], ...] = ()
    """More metrics beside the classifier distance: a list of `kid`, `precision_recall` and `density_cover`. They take
    some seconds for 5,000 samples. `dinov2` is [the recommended distance](evaluation.md#image-metrics), with proximity,
    precision and recall; `fd_dinov2` is a slower distance without them. [`utility`](evaluation.md#utility) is the
    accuracy of a small classifier that is trained on a conditional GAN's samples; it selects the best checkpoint."""
    snapshot_every: Natural = 500
    """Steps between sample grids. Each such snapshot also keeps its generator, for `degan generate --step`."""
    keep_snapshots_mb: Private[Natural] = 500
    """The disk space of a worker for [the generators of its snapshots](predict.md#an-earlier-step), in megabytes. At
    this limit it thins them out evenly. 0 keeps none."""
    measure_snapshots: Private[bool] = False
    """Also measure the model at each sample grid between two evaluations, for a finer learning curve. This leaves out
    `utility`, which is slow, and chooses no best round. A run without evaluations measures nothing."""
    checkpoint_every: Natural | None = None
    """Steps between two checkpoints. Without a value: `snapshot_every`."""
    keep_checkpoints: Positive = 3
    """How many recent checkpoints to keep. Partial exchange keeps more if its slack needs them, so that all workers
    have one in common."""
    keep_best: bool = True
    """Also keep the checkpoint of [the best round](evaluation.md#the-best-round)."""
    patience: AgreedIfSet[Positive | None] = None
    """End the run after this many evaluations without a better [validation metric](evaluation.md#the-best-round).
    Without a value: never."""
    record: Private[bool] = False
    """Whether each worker records what leaves it (`wN/sent.jsonl`), and sends nothing that it cannot record. `degan
    record RUN` shows the record."""
    baseline: Private[bool] = False
    """After the last step each worker computes [its verdict](evaluation.md#the-verdict): its metric alone and together,
    on its own held-out data. Each site decides for itself. On by default where `data.root` is a list."""
    personal: Private[bool] = False
    """After the last step each worker chooses [a personal model](evaluation.md#the-personal-model) without its test
    data, and computes its verdict. Not for GANs. Each site decides for itself, and the model never leaves it."""
    share_verdict: Private[bool] = False
    """In a [study](study.md#the-report), each site computes its verdict and sends it for the study's table. A
    site can turn this off, but not on."""
    share_curves: Private[bool] = False
    """In a study, each site sends its metrics of each evaluation, its attendance and its software versions for [the
    report](study.md#the-report). A site can turn this off."""
    share_classes: Private[bool] = False
    """In a study, each site sends its accuracy and its number of test samples by class. A site can turn this off."""
    test_sites: Private[tuple[Natural | str, ...]] = ()
    """The seats that [never train](evaluation.md#an-outside-test), and test the final model on all their data: names,
    or the last worker numbers."""
    evaluate_only: AgreedIfSet[bool] = False
    """Train nothing: each site [tests the model](evaluation.md#a-given-model) of `init_from` on the samples that it has
    not seen."""
    cross_test: AgreedIfSet[bool] = False
    """Each site's lone model is [tested at every other site](evaluation.md#lone-models-at-other-sites). Implies
    `run.baseline`."""
    share_lone_model: Private[bool] = True
    """With `run.cross_test`, whether this site sends its lone model. It tests those of the others either way."""

    @property
    def limits(self) -> tuple[int, float | None, float | None]:
        return self.steps, self.minutes, self.epochs

    @property
    def budget(self) -> str:
        """The name of a setting that limits the run by time or data; "" without one."""
        return "run.minutes" if self.minutes else "run.epochs" if self.epochs else ""

    @property
    def early_stopping(self) -> str:
        """The name of a setting by which the validation metric may end the run; "" without one."""
        return "run.patience" if self.patience else "" if self.target is None else "run.target"

    @property
    def stopping_rules(self) -> str:
        """All settings that may end the run before `steps`, as `run.minutes 5, run.patience 3`; "" without one."""
        rules = {"minutes": self.minutes, "epochs": self.epochs, "target": self.target, "patience": self.patience}
        return ", ".join(f"run.{name} {value:g}" for name, value in rules.items() if value is not None)

    @property
    def dinov2_metrics(self) -> list[str]:
        """The entries of `metrics` that need DINOv2."""
        return [name for name in self.metrics if name in ("dinov2", "fd_dinov2")]

    @property
    def has_verdict(self) -> bool:
        """Whether a worker compares its models after the last step."""
        return self.baseline or self.personal
