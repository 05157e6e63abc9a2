"""Tiny block sizes, so that a small input crosses several blocks and ends within one."""

import contextlib
from collections.abc import Iterator

import pytest

# These only limit memory or suit a cache. A size that is part of a format or of a formula does not belong here.
BLOCKS = (
    "peers.carry.PIECE_BYTES",
    "peers.exchange.gradients.BLOCK_VALUES",
    "peers.rules.weights.BLOCK",
    "peers.vectors.reduce.BLOCK_VALUES",
    "degan.core.runtime.in_place_writes.BLOCK_VALUES",
    "degan.core.runtime.peer_runner.BLOCK_VALUES",
    "degan.data.archives.parquet_file._BATCH_ROWS",
    "degan.data.archives.parquet_file._CELL_BATCH_ROWS",
    "degan.data.base._RESIZE_CHUNK",
    "degan.data.contents._BLOCK_BYTES",
    "degan.features.attack.evidence._BATCH",
    "degan.features.cellular.mixture_files._BATCH_SIZE",
    "degan.features.privacy.site.BATCH_SIZE",
    "degan.features.study.relay.relay_queue.CHUNK_BYTES",
    "degan.features.study.stats.summarise.BATCH_SIZE",
    "degan.library.diloco.BLOCK",
    "degan.metrics.utility._INFERENCE_BATCH",
    "degan.metrics.utility_evaluator._BATCH_SIZE",
    "degan.trained.prediction.predictor._BATCH_SIZE",
    "degan.metrics.nearest._CPU_DISTANCES",
    "degan.metrics.nearest._CPU_QUERIES",
    "degan.metrics.copies._BATCH_SIZE",
    "degan.training.tasks.summed.BATCH_SIZE",
    "degan.training.device.transfers.BLOCK_VALUES",
)
SLICE = "peers.vectors.pool.SLICE_VALUES"


@contextlib.contextmanager
def tiny_blocks(package: str, size: int = 2) -> Iterator[None]:
    """Give all blocks of a package or module this size; also a decorator. A pool's slice has two blocks and a rest."""
    sizes = dict.fromkeys(BLOCKS, size) | {SLICE: 2 * size + 1}
    names = [name for name in sizes if name.startswith(f"{package}.")]
    assert names, f"{package} has no block size"
    with pytest.MonkeyPatch.context() as patch:
        for name in names:
            patch.setattr(name, sizes[name])
        yield
