"""One site's part in a private recipe: its images as rows, its patients, and its ledger."""

from __future__ import annotations

import functools
import logging
import time

import msgspec
import numpy as np
import xxhash

from degan.data.base import batch_size_for
from degan.data.dataset_summary import DatasetSummary
from degan.data.history import History
from degan.data.shard import Shard
from degan.data.sources import dataset
from degan.errors import SettingsError
from degan.research.privacy.gaussian import mu_of
from degan.research.privacy.ledger import Ledger
from degan.research.privacy.noisy_sum import NoisySum, noise_std, patient_weights
from degan.research.privacy.recipe import PrivateRecipe, State
from degan.settings.schema.experiment import Experiment

log = logging.getLogger(__name__)

BATCH_SIZE = 128
# The interval between progress lines.
LOG_INTERVAL_S = 30.0


class PrivateSite:
    """The only path from a worker's data to a message.

    Args:
        history: the dataset's history; None for a built-in dataset.

    Attributes:
        noise_sites, tick_s: from the settings.
        deviation: the standard deviation of this site's noise in a release with all of the run's budget.

    Raises:
        UsageError: the images cannot be read, or their intensity range would be derived from the data.
    """

    def __init__(
        self,
        settings: Experiment,
        worker: int,
        recipe: PrivateRecipe,
        shard: Shard,
        found: DatasetSummary,
        history: History | None,
    ):
        privacy, source = settings.privacy, shard.source
        assert privacy.epsilon is not None, "only such a run has a recipe"
        if found.scales and not settings.data.window:
            raise SettingsError(
                "data.window: these images have more than 8 bits, and with privacy.epsilon their range must not follow "
                "from the data; declare it, such as [0, 4095]"
            )
        self.recipe = recipe
        self._shard = shard
        self._settings = settings
        self.noise_sites = privacy.noise_sites(settings.workers)
        self.tick_s = privacy.tick_s

        # If the workers divide one dataset, a patient's weights add up to 1 over all of them.
        self._patients = np.arange(len(source)) if source.groups is None else source.groups
        division = [settings.data.split, settings.workers, settings.seed, found.digest]
        self.ledger = Ledger(
            _digests(settings, history, len(source)),
            self._patients,
            msgspec.json.encode(division).decode() if settings.splits_one_dataset else "",
            worker,
            privacy.budget or privacy.epsilon,
            privacy.delta,
        )
        mu = mu_of(privacy.epsilon, privacy.delta)
        self._sum = NoisySum(patient_weights(self._patients)[shard.indices], mu, self.noise_sites, self.ledger.charge)
        self.deviation = noise_std(mu, 1.0, self.noise_sites)

    def lines(self) -> list[str]:
        """Lines for the site's log: what is protected, and how much budget is spent. Raises UsageError."""
        privacy = self._settings.privacy
        patients = len(np.unique(self._patients))
        unit = f"each of {patients:,} patients (or volumes) with {len(self._patients):,} images"
        if patients == len(self._patients) and self._settings.data.group_by in (None, "none"):
            unit = f"each of {patients:,} images; if a patient has several, name the patients with data.group_by"
        lines = [
            f"privacy: epsilon {privacy.epsilon:g}, delta {privacy.delta:g} for {unit}",
            f"privacy: epsilon {self.ledger.epsilon():.2f} of the budget {self.ledger.budget:g} has been spent on this "
            f"data; the ledger is {self.ledger.folder}",
        ]
        if privacy.delta * patients > 1:
            lines.append(
                f"warning: privacy.delta is above 1 / {patients:,}, which allows a patient to be exposed; lower it"
            )
        return lines

    def check_budget(self) -> None:
        """Refuse a new run that the budget cannot cover, before it spends anything. Raises UsageError."""
        self.ledger.check(self._sum.mu**2)

    @functools.cached_property
    def inputs(self) -> np.ndarray:
        """The recipe's row of each image. A worker computes them before the rendezvous."""
        shard = self._shard
        rows = []
        next_log_s = time.monotonic() + LOG_INTERVAL_S
        size = batch_size_for(BATCH_SIZE, shard.source.sample_shape)
        for start in range(0, len(shard), size):
            if time.monotonic() > next_log_s:
                log.info("starting: computing the features, %d of %d images", start, len(shard))
                next_log_s += LOG_INTERVAL_S
            rows.append(self.recipe.inputs(shard.take(np.arange(start, min(start + size, len(shard)))).samples))
        return np.concatenate(rows)

    def release(self, stage: int, state: State) -> np.ndarray:
        """The noised sums of a stage padded with zeros, float32 (`answer_size`,); all zeros after the last stage.

        Raises:
            UsageError: the ledger refuses.
        """
        answer = np.zeros(self.recipe.answer_size, np.float32)
        stages = self.recipe.stages
        if stage < len(stages):
            # No state that a leader sends may cause a warning or an error that depends on the data.
            with np.errstate(all="ignore"):
                terms = self.recipe.terms(stage, state, self.inputs, self._shard.labels)
            values = self._sum.release(terms, sum(one.share for later in stages[stage + 1 :] for one in later))
            answer[: values.size] = values
        return answer


def _digests(settings: Experiment, history: History | None, count: int) -> np.ndarray:
    """uint64 (images, kinds): digests of each training image's file and pixels, independent of the model's size."""
    if history is not None:
        contents = history.training_contents(count)
        names = [(one.encode(), history.pixels.get(one, one).encode()) for one in contents]
        return np.array([[xxhash.xxh3_64_intdigest(name) for name in both] for both in names], np.uint64)

    source = dataset(settings.data).read("train")
    batches = (source.take(numbers).numpy() for numbers in np.array_split(np.arange(count), -(-count // BATCH_SIZE)))
    return np.array([[xxhash.xxh3_64_intdigest(image.tobytes())] for batch in batches for image in batch], np.uint64)
