"""How long a run is, and how often a worker writes something."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from degan.settings.schema.base import Natural, Positive, Settings


class Run(Settings, frozen=True):
    """How long a run is, and how often a worker writes something. An interval of 0 means never."""

    steps: Positive = 2000
    log_every: Positive = 10
    log: tuple[Literal["tensorboard", "wandb", "mlflow"], ...] = ()
    evaluate_every: Natural = 500
    evaluate_samples: Annotated[int, msgspec.Meta(ge=64, le=2**63 - 1)] | None = None
    evaluate_batch_size: Positive | None = None
    metrics: tuple[Literal["kid", "precision_recall", "density_cover", "fd_dinov2", "utility"], ...] = ()
    snapshot_every: Natural = 500
    checkpoint_every: Natural | None = None
    keep_checkpoints: Positive = 3
    keep_best: bool = True
    patience: Positive | None = None
    record: bool = False
    baseline: bool = False
    personal: bool = False
    share_verdict: bool = False

    @property
    def has_verdict(self) -> bool:
        """Whether a worker compares its models after the last step."""
        return self.baseline or self.personal
