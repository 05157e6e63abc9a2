"""The training batches of a worker: read in its own process or by a `DataLoader`, and moved to its device.

Invariants: the shard alone decides which samples a batch has, and its position counts the batches that were
trained on, not the prefetched batches. With any `data.num_workers`, 0 included, all random generators begin each
batch at a seed of (seed, worker, number of the batch). So a random augmentation is the same for any number of loader
workers, and after a resume. Without the setting, the dataset shares its random generators with the networks.

8-bit images are transferred as bytes, from a loader worker and to the device, and converted to floats there. They stay
there if they fit, unless they come from a custom dataset, which may augment them. Images that stay are read only once,
so no loader workers start for them.
"""

import contextlib
import copy
import gc
import math
import multiprocessing.context
import multiprocessing.queues
import os
import signal
import sys
import threading
import time
import warnings
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset

from degan.data.base import Batch, Source, scale_pixels
from degan.data.random_generators import find_reachable
from degan.data.shard import Shard
from degan.errors import DataError, UsageError
from degan.settings.schema.experiment import Experiment
from degan.training.device.random_generators import RNG_LOCK
from degan.training.device.transfers import pins_memory, to_device
from degan.training.loading import pinning
from degan.training.loading.device_shard import DeviceShard
from degan.utils.die_with_parent import die_with_parent
from degan.utils.forking import reopen_files
from degan.utils.heap import collector_paused
from degan.utils.seeds import generators_seeded, libraries_seeded, spawn_seed

# How long a batch may take, and how often the loader workers are checked meanwhile.
TIMEOUT_S, POLL_S = 600, 1
PREFETCH_FACTOR = 2
NO_WORKERS_HINT = "set data.num_workers to 0"


class _NumberedBatch(NamedTuple):
    number: int
    batch: Batch


class _Failure(NamedTuple):
    """Stands in for a batch that a loader worker could not deliver."""

    cause: str


class _SeededBatches(Dataset[Any]):
    """The batches of a source by their number and indices, each with its own random numbers.

    Args:
        generators: random generators to seed in addition to the global ones.
    """

    def __init__(self, source: Source, seed: int, generators: Sequence[Any]):
        # A worker that is a thread has wrapped the methods, so that they draw from its own stream.
        self._source = copy.copy(source)
        self._seed = seed
        self._generators = generators
        for name in [name for name in vars(source) if callable(getattr(type(source), name, None))]:
            delattr(self._source, name)

    def read(self, number: int, indices: np.ndarray) -> Batch:
        """As `Source.compact_batch`; all generators are restored afterwards."""
        # torch and numpy would draw the same numbers from the same seed.
        others_seed, libraries_seed, torch_seed = (spawn_seed(self._seed, number, kind) for kind in range(3))
        with (
            generators_seeded(others_seed, self._generators),
            libraries_seeded(libraries_seed),
            generators_seeded(torch_seed, [torch.default_generator]),
        ):
            return self._source.compact_batch(indices)

    def __getitem__(self, index: Any) -> _NumberedBatch | _Failure:
        try:
            return _NumberedBatch(index[0], self.read(*index))
        except Exception as error:  # The worker's own process reads the batch again, and reports the error.
            return _Failure(str(error))


class _Queue(multiprocessing.queues.Queue):  # type: ignore[type-arg]
    """A queue that reports a batch which it cannot send. The default one drops it, and the reader hangs."""

    def _on_queue_feeder_error(self, error: Exception, message: tuple[int, object]) -> None:
        self.put((message[0], _Failure(f"the batch cannot be sent: {type(error).__name__}: {error}")))


class _Process(multiprocessing.context.ForkProcess):
    def terminate(self) -> None:
        """Kill it, because it ignores the SIGTERM that torch and the exiting interpreter send."""
        self.kill()


class _ForkContext(multiprocessing.context.ForkContext):
    """Starts loader workers as forks, which inherit the dataset without reading it again, and remembers them."""

    def __init__(self) -> None:
        self.processes: list[_Process] = []

    def Process(self, **options: Any) -> _Process:  # type: ignore[override]
        self.processes.append(_Process(**options))
        return self.processes[-1]

    def Queue(self, maxsize: int = 0) -> _Queue:
        return _Queue(maxsize, ctx=self)


class Loader:
    """See `degan.data.shard.BatchReader`. Its processes start with the first batch, and restart after a seek.

    Args:
        source: the training set.
        generators: other random generators that the dataset may use, besides the ones that it holds.
    """

    def __init__(
        self, settings: Experiment, worker: int, source: Source, device: torch.device, generators: Sequence[Any] = ()
    ):
        self._source = source
        self._device = device
        self._data = settings.data
        self._is_compact = device.type != "cpu"
        # The threads of a process share a custom dataset and the global generators.
        self._lock = RNG_LOCK if settings.data.name == "own" else contextlib.nullcontext()
        self._batches: _SeededBatches | None = None
        if settings.data.num_workers or (settings.data.num_workers == 0 and settings.data.name == "own"):
            with RNG_LOCK:
                held = [*find_reachable(source), *generators] if settings.data.name == "own" else []
            unique = list({id(one): one for one in held}.values())
            self._batches = _SeededBatches(source, spawn_seed(settings.seed, "batches", worker), unique)
        self._forks = _ForkContext()
        self._iterator: Iterator[_NumberedBatch | _Failure] | None = None
        self._next = 0
        self._kept: DeviceShard | None = None
        self._may_keep = self._is_compact and source.is_image and settings.data.name != "own"
        self.wait_s = 0.0

    def batch(self, shard: Shard, number: int, indices: np.ndarray) -> Batch:
        """The samples are float32 on the device. The task moves the batch of a raw dataset."""
        if self._kept is None and self._may_keep:
            size_bytes = len(shard) * math.prod(self._source.sample_shape)
            self._may_keep = size_bytes <= DeviceShard.capacity_bytes(self._device)
            self._kept = DeviceShard(self._source, shard.indices, self._device) if self._may_keep else None
        if self._kept is not None:
            samples, labels = self._kept.batch(indices)
            return Batch(scale_pixels(samples), labels)

        batch = self._read(shard, number, indices)
        if not self._source.sample_shape:
            return batch
        samples = to_device(batch.samples, self._device)
        if samples.dtype != torch.uint8:
            return Batch(samples, batch.labels)
        return Batch(scale_pixels(samples), batch.labels)

    def _read(self, shard: Shard, number: int, indices: np.ndarray) -> Batch:
        if self._data.num_workers:
            return self._from_workers(shard, number, indices)
        with self._lock:
            began_s = time.perf_counter()
            if self._batches is not None:
                batch = self._batches.read(number, indices)
            else:
                batch = self._source.compact_batch(indices) if self._is_compact else self._source.batch(indices)
            self.wait_s += time.perf_counter() - began_s
        return batch

    def _from_workers(self, shard: Shard, number: int, indices: np.ndarray) -> Batch:
        """Get a batch from the loader workers. Raises DataError: it cannot be read, or a loader worker has ended."""
        is_first = self._iterator is None or number != self._next
        if self._iterator is None or is_first:
            self._stop_workers()
            self._iterator = self._start(shard, number)

        began_s = time.perf_counter()
        result = self._wait_for_result(began_s + TIMEOUT_S)
        # The first batch is not counted as waiting: more loader workers would not speed it up.
        self.wait_s += 0.0 if is_first else time.perf_counter() - began_s
        self._next = number + 1

        if isinstance(result, _Failure):
            self._stop_workers()
            assert self._batches is not None, "loader workers read them"
            with RNG_LOCK:
                self._batches.read(number, indices)
            cause = result.cause.partition("\n")[0]
            raise DataError(f"data.num_workers: a batch fails only in a loader worker ({cause}); {NO_WORKERS_HINT}")
        if result.number != number:
            raise DataError(f"data.num_workers: a batch was lost on its way from a loader worker; {NO_WORKERS_HINT}")
        return result.batch

    def _wait_for_result(self, deadline_s: float) -> _NumberedBatch | _Failure:
        """The next result of the loader workers. Raises DataError: one of them has ended, or the timeout expired."""
        assert self._iterator is not None, "they have been started"
        while True:
            began_s = time.perf_counter()
            try:
                return next(self._iterator)
            except (RuntimeError, OSError, EOFError) as error:
                # torch checks its processes only when its own timeout expires, and has no error type for that.
                now_s = time.perf_counter()
                cause = str(error).partition("\n")[0]
                is_poll = isinstance(error, RuntimeError) and now_s - began_s > 0.9 * POLL_S
            if reason := self._ended(0 if is_poll else 0.1):
                raise DataError(f"data.num_workers: a loader worker has ended {reason}; if memory is short, lower it")
            if not is_poll or now_s > deadline_s:
                cause = f"nothing within {TIMEOUT_S} s" if is_poll else cause
                raise DataError(f"data.num_workers: the loader workers delivered no batch ({cause}); {NO_WORKERS_HINT}")

    def _start(self, shard: Shard, number: int) -> Iterator[_NumberedBatch | _Failure]:
        assert self._batches is not None and self._data.num_workers, "there are loader workers"
        parent = os.getpid()
        # Do not fork while another thread uses the dataset, or runs a subprocess.
        with RNG_LOCK, _sigchld_restored(), warnings.catch_warnings():
            # torch warns about more workers than cores, which suits slow storage, and Python about forking with
            # threads.
            warnings.simplefilter("ignore")
            loader = DataLoader(
                self._batches,
                batch_size=None,
                sampler=shard.batches_from(number),
                num_workers=self._data.num_workers,
                collate_fn=pinning.wrap_unpinnable,
                pin_memory=pins_memory(self._device),
                timeout=POLL_S,
                worker_init_fn=lambda _: _init_worker(parent),
                multiprocessing_context=self._forks,
                # Otherwise it draws a seed from the stream of the dropout masks.
                generator=torch.Generator(),
                prefetch_factor=self._data.prefetch_factor or PREFETCH_FACTOR,
            )
            try:
                # No collection may run in a fork before `_init_worker`.
                with collector_paused():
                    return map(pinning.unwrap, iter(loader))
            except (OSError, AssertionError) as error:
                raise UsageError(f"data.num_workers: cannot start loader workers ({error}); lower it") from None

    def _ended(self, wait_s: float) -> str:
        """How a loader worker has ended; "" if all are alive. Waits briefly, as a process closes its pipes first."""
        for process in self._forks.processes:
            process.join(wait_s)
            if (code := process.exitcode) is not None:
                return f"by {signal.Signals(-code).name}" if code < 0 else f"with the code {code}"
        return ""

    def close(self) -> None:
        self._kept = None
        self._stop_workers()

    def _stop_workers(self) -> None:
        processes, self._forks = self._forks.processes, _ForkContext()
        # The iterator asks its workers to end as it is dropped.
        self._iterator = None
        for process in processes:
            if process.is_alive():
                process.kill()
                process.join()


def _init_worker(parent: int) -> None:
    """Ignore signals: a terminal or a scheduler signals all processes, and the current step still needs batches."""
    # Inherited garbage may hold CUDA events or pinned tensors. Freeing them calls the driver, which fails in a fork.
    gc.freeze()
    gc.enable()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, signal.SIG_IGN)
    if sys.platform == "linux":
        die_with_parent(parent)
    reopen_files()


@contextlib.contextmanager
def _sigchld_restored() -> Iterator[None]:
    """Remove torch's SIGCHLD handler, which raises at an arbitrary line when a loader worker dies."""
    before = signal.getsignal(signal.SIGCHLD)
    try:
        yield
    finally:
        if before is not None and threading.current_thread() is threading.main_thread():
            signal.signal(signal.SIGCHLD, before)
