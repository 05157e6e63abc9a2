"""The copy check: which samples are near-copies of training images, and their replacements.

A sample's score is its distance from the nearest training image, divided by its distance from the eighth nearest. A
copy is close to one image and scores near 0. A smooth or typical sample is close to many and scores near 1, although
its plain distance is often below that of a real image. For small classes a lower rank is used, because the eighth
nearest would be a distant image of another class.

Held-out images are new by definition, so they set the threshold: one in a hundred of them scores below it.

A generator that has memorised a class also makes poor copies, which score just above the threshold. Replacing copies
would collect exactly these. So in a class whose samples are mostly copies the threshold rises to the lower quartile of
the held-out images: most new images still pass, and poor copies do not.

A flat sample is far nearer to the flattest training image than to any other, but shows nothing of it. So a sample
whose contrast is far below that distance is no copy.

About one new sample in a hundred is flagged too. So near-copies are a finding only if they are more than that explains,
or if one of them is certain.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

import torch

from degan.data.base import Batch
from degan.errors import UsageError
from degan.storage.runs import false_alarms
from degan.synthetic.drawing import StoredGenerator
from degan.synthetic.nearest import CANDIDATES, NearestIndex, small
from degan.synthetic.reals import RealImages
from degan.training.random_generators import CPU
from degan.utils.seeds import spawn_seed

FALSE_ALARM_RATE, STRICT_FALSE_ALARM_RATE = 0.01, 0.25
# A class counts as memorised once this fraction of its samples, and at least this many, are near-copies.
_MEMORISED_FRACTION, _MIN_COPIES = 2 / 3, 5
MAX_CALIBRATION_IMAGES = 500
# A lower score is always a copy. Held-out images below it are duplicates of training images, and calibrate nothing.
MIN_THRESHOLD = 0.4
# A few held-out images have no reliable first percentile, so the threshold is at most this fraction of their median
# score.
_MAX_MEDIAN_FRACTION = 0.8
# Images closer than this (under three grey levels) count as duplicates.
_SAME_DISTANCE = 0.02
# A sample is flat if its standard deviation is below this fraction of its distance from the nearest image. A copy is
# flat only if it has lost two thirds of its contrast.
_FLAT_FRACTION = 0.5

# A class is given up if less than this fraction of its replacements passes, after at least this many tries.
MIN_PASS_RATE, MIN_TRIES = 0.01, 512
_REPLACEMENT_BATCH_SIZE = 64


class CopyCheck:
    """Checks samples against one site's training images.

    Attributes:
        rank: the score's divisor is the distance from the `rank`-th nearest image.
        threshold, strict_threshold: a sample with a lower score is a near-copy; the second is for `memorised` classes.
        memorised: the classes whose samples have been mostly near-copies.
        held_out, held_out_flagged: how many held-out images set the threshold, and how many of them are below it.
        checked, flagged: by label, how many samples have been checked, and how many of them are near-copies.
        certain: how many of these score below `MIN_THRESHOLD`, as exact copies do.
    """

    def __init__(self, reals: RealImages, device: torch.device = CPU) -> None:
        self._index = NearestIndex(reals.training.samples, device)
        class_size = int(reals.training.labels.unique(return_counts=True)[1].median())
        self.rank = min(max(class_size // 2, 2), CANDIDATES)
        self.checked: Counter[int] = Counter()
        self.flagged: Counter[int] = Counter()
        self.memorised: set[int] = set()
        self.certain = 0

        held_out = reals.held_out.samples[:MAX_CALIBRATION_IMAGES]
        distances = self._distances(held_out) if len(held_out) else torch.zeros(0, 1)
        # If the training data has an image eight times, the eighth nearest is no farther than the nearest.
        typical = distances[distances[:, 0] > _SAME_DISTANCE, -1]
        self._min_divisor = float(typical.median()) / 2 if len(typical) else _SAME_DISTANCE
        scores = self._scores(distances)

        self.threshold = self.strict_threshold = MIN_THRESHOLD
        if len(new := scores[scores >= MIN_THRESHOLD]):
            self.threshold = max(
                MIN_THRESHOLD, min(float(new.quantile(FALSE_ALARM_RATE)), _MAX_MEDIAN_FRACTION * float(new.median()))
            )
            self.strict_threshold = float(new.quantile(STRICT_FALSE_ALARM_RATE))
        self.held_out, self.held_out_flagged = len(scores), int((scores < self.threshold).sum())
        self._calibration = int((new < self.threshold).sum()), len(new)

    @property
    def is_finding(self) -> bool:
        """Whether the samples so far show that the generator copies."""
        is_excess = false_alarms.exceeds_chance(self.flagged.total(), self.checked.total(), *self._calibration)
        return bool(self.certain or self.memorised) or is_excess

    def _distances(self, images: torch.Tensor) -> torch.Tensor:
        return self._index.distances(images)[:, : self.rank]

    def _scores(self, distances: torch.Tensor) -> torch.Tensor:
        return distances[:, 0] / distances[:, -1].clamp(min=self._min_divisor)

    def flag(self, batch: Batch) -> torch.Tensor:
        """Check and count samples, and return which are near-copies, bool (batch,)."""
        distances, labels = self._distances(batch.samples), batch.labels.tolist()
        nearest = distances[:, 0]
        is_flat = small(batch.samples).flatten(1).std(dim=1).cpu() < _FLAT_FRACTION * nearest
        scores = self._scores(distances).masked_fill(is_flat & (nearest > _SAME_DISTANCE), torch.inf)
        self.checked.update(labels)
        self.certain += int((scores < MIN_THRESHOLD).sum())
        for label, count in Counter(batch.labels[scores < self.threshold].tolist()).items():
            if self.flagged[label] + count >= max(_MIN_COPIES, _MEMORISED_FRACTION * self.checked[label]):
                self.memorised.add(label)

        is_copy = scores < torch.tensor(
            [self.strict_threshold if one in self.memorised else self.threshold for one in labels]
        )
        self.flagged.update(batch.labels[is_copy].tolist())
        return is_copy

    def counting(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        """Check and count each batch, and yield it unchanged."""
        for batch in batches:
            self.flag(batch)
            yield batch


class Replacer:
    """Replaces each near-copy with a new sample of the same class; all other samples are unchanged.

    If a class yields only copies, the other classes supply its replacements round-robin.

    Args:
        labels: the classes that may be drawn.
        seed: the seed of the samples, from which the replacements' seeds are derived.

    Attributes:
        given_up: the classes that yield only copies.
    """

    def __init__(self, check: CopyCheck, sampler: StoredGenerator, labels: Sequence[int], seed: int) -> None:
        self._check, self._sampler, self._seed = check, sampler, seed
        self._sample_streams = {label: self._new_samples(label) for label in labels}
        self._label_cycle = itertools.cycle(labels)
        self.given_up: list[int] = []

    def replace_copies(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        """Yield the batches with near-copies replaced. Raises UsageError if every class yields only copies."""
        for batch in batches:
            samples, labels = batch.samples.clone(), batch.labels.clone()
            for index in self._check.flag(batch).nonzero().flatten().tolist():
                samples[index], labels[index] = self._replacement(int(labels[index]))
            yield Batch(samples, labels)

    def _replacement(self, label: int) -> tuple[torch.Tensor, int]:
        while (sample := next(self._sample_streams[label], None)) is None:
            if len(self.given_up) == len(self._sample_streams):
                flagged, checked = self._check.flagged.total(), self._check.checked.total()
                raise UsageError(
                    f"--drop-copies: {flagged:,} of {checked:,} samples are near-copies of training images, so nothing "
                    "is written; train with more images or regularisation.augment, or use an earlier checkpoint"
                )
            label = next(self._label_cycle)
        return sample, label

    def _new_samples(self, label: int) -> Iterator[torch.Tensor]:
        """Yield samples of a class that pass the check, until the class is given up."""
        tried = passed = 0
        while tried < MIN_TRIES or passed >= MIN_PASS_RATE * tried:
            seed = spawn_seed(self._seed, "replacements", label, tried)
            samples = torch.cat(
                [batch.samples for batch in self._sampler.batches(_REPLACEMENT_BATCH_SIZE, seed, [label])]
            )
            # Shuffle, because a mixture's samples are ordered by member.
            for index in torch.randperm(_REPLACEMENT_BATCH_SIZE, generator=torch.Generator().manual_seed(seed)):
                tried += 1
                if not self._check.flag(Batch(samples[index][None], torch.tensor([label]))):
                    passed += 1
                    yield samples[index]
        self.given_up.append(label)
