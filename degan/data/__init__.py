"""Datasets, their partition between workers, and each worker's infinite stream of batches.

A dataset has a training, a test and optionally a validation split, which identifiers and settings call a `part`;
`split` and `data.split` partition the training set between the workers. Call `prepare` once, `load` the training set
(both in `degan.datasets`), `split` it by its labels, and iterate with a `Shard`:

    summary = prepare(settings.data)               # classes, counts, sizes and skipped files
    source = load(settings.data, image_size, "train")
    parts = split(settings.data.split, source.labels, settings.workers, settings.seed, source.people)
    shard = Shard(source, parts[worker], settings.seed, worker, settings.data.batch_size)
    samples, labels = shard.next_batch()           # float32 (batch, *sample_shape) in [-1, 1]; int64 (batch,)
"""

from degan.data.base import Source
from degan.data.dataset_summary import DatasetSummary
from degan.data.shard import Shard
from degan.data.sharding import class_counts, split

__all__ = ["DatasetSummary", "Shard", "Source", "class_counts", "split"]
