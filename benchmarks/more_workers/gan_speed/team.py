"""The workers of a partial exchange in one thread, with the product's training step, rule, codec and wire format.

With `own: delayed` or `lookahead`, and with parameters, the weights do not depend on when a part arrives. So they are
those of a real run on any link, and `benchmarks.more_workers.gan_speed.timeline` adds the time afterwards.
With `mode.local_time_s`, the caller says how many batches each worker finishes in a pass.
"""

import contextlib
import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch

from degan.core.runtime.partial_exchange.exchange_options import layout_of, options_of
from degan.core.runtime.training import Training
from degan.data.base import Source
from degan.data.shard import Shard
from degan.data.sharding import split
from degan.features.arena.world.wire import decode_entries
from degan.settings import Experiment
from degan.training import build
from degan.training.device.random_generators import CPU
from degan.training.loading.loader import Loader
from peers.exchange.exchange import make_rule
from peers.types import Buffer
from peers.vectors.buffers import BufferPool

Entries = list[tuple[bytes, Buffer]]


class Worker:
    """One replica. `cpu_s` is the CPU time of its steps, with encoding, decoding and applying the parts."""

    def __init__(
        self, settings: Experiment, train: Source, number: int, indices: np.ndarray, device: torch.device = CPU
    ):
        self.number = number
        self.cpu_s = 0.0
        self._shard = Shard(train, indices, settings.seed, number, settings.data.batch_size, settings.data.flip)
        self.learner = build.of_source(settings, train, number, device)
        self._shard.reader = Loader(settings, number, train, device)
        self.learner.adapt_to(self._shard)
        self._training = Training(settings, self.learner, print)
        self._training.copies = False
        self._training.time_s = None
        self._is_by_clock = settings.mode.traits.streams
        self._is_alone = settings.workers == 1
        self._sends_gradients = settings.mode.traits.exchanges_gradients and not self._is_alone

        self._layout = layout_of(settings, self.learner)
        self._gradient = np.zeros(0, np.float32)
        options = options_of(settings, self._layout)
        self._rule = make_rule(
            options, number, self._layout, self.learner.parameters((0, self.learner.size)).copy(), BufferPool()
        )
        self._rule.begin(0)
        self._training.pending = self._rule.pending

    def compute(self, step: int, rate_share: float, batches: int = 1, due: Sequence[Entries] = ()) -> Entries:
        """The first half of a step; returns the published part. A pass by the clock applies `due` before that."""
        self.learner.scale_rates(rate_share)
        self._training.steps = batches
        self._training.begin(self._shard.next_batch)
        if self._sends_gradients:
            self._gradient = self._training.gradient()
        else:
            self._training.train()
        if self._is_alone:
            return []

        if self._is_by_clock:
            self._rule.end_pass(step, batches)
            self._collect(step, due)
        with self._exchanged() as values:
            part = self._rule.offer(step, self._layout.schedule.slice(step), values)
            return [(header, bytes(payload)) for header, payload in self._rule.encode(part, {})]

    def _exchanged(self) -> contextlib.AbstractContextManager[Any]:
        """A context with the vector that the rule reads and changes."""
        return contextlib.nullcontext(self._gradient) if self._sends_gradients else self._training.weights_in_place()

    def apply(self, step: int, due: Sequence[Entries]) -> None:
        """The second half of a step. `due` has each worker's part of `slack` steps ago; it is empty at first."""
        if not self._is_alone and not self._is_by_clock:
            self._collect(step, due)
        if self._sends_gradients:
            self._training.has_usable_gradient = False
            self._training.apply(self._gradient)
        self._training.end()

    def _collect(self, step: int, due: Sequence[Entries]) -> None:
        others = [(sender, entries) for sender, entries in enumerate(due) if sender != self.number]
        messages = [decode_entries(self._layout, entries, sender, "0")[0][0] for sender, entries in others]
        with self._exchanged() as values:
            self._rule.collect(self._rule.through(step, False), values, messages, len(messages))

    def timed(self, half: Callable[..., Any], *arguments: object) -> Any:
        began_s = time.process_time()
        result = half(*arguments)
        self.cpu_s += time.process_time() - began_s
        return result


class Team:
    """All workers of an experiment.

    Attributes:
        part_bytes: what a worker published in the latest step.
    """

    def __init__(self, settings: Experiment, train: Source, device: torch.device = CPU):
        assert settings.mode.slack or not settings.mode.traits.streams, "passes by the clock are simulated with a slack"
        shards = split(settings.data.split, train.labels, settings.workers, settings.seed)
        self.workers = [Worker(settings, train, number, indices, device) for number, indices in enumerate(shards)]
        self.steps = 0
        self.part_bytes = 0
        self._slack = settings.mode.slack
        self._in_flight: dict[int, list[Entries]] = {}

    def step(self, rate_share: float, batches: Sequence[int] = ()) -> list[float]:
        """Take a step at this share of the learning rates; returns each worker's CPU seconds."""
        self.steps += 1
        before_s = [worker.cpu_s for worker in self.workers]
        due = self._in_flight.get(self.steps - self._slack, [])
        parts = [
            worker.timed(worker.compute, self.steps, rate_share, batches[worker.number] if batches else 1, due)
            for worker in self.workers
        ]
        self._in_flight[self.steps] = parts
        self.part_bytes = sum(len(header) + len(payload) for header, payload in parts[0])

        due = self._in_flight.pop(self.steps - self._slack, [])
        for worker in self.workers:
            worker.timed(worker.apply, self.steps, due)
        return [worker.cpu_s - spent_s for worker, spent_s in zip(self.workers, before_s, strict=True)]

    def sample(self, latents: torch.Tensor, labels: torch.Tensor | None) -> torch.Tensor:
        """Samples of the first worker's EMA, with the mean running statistics, as at a sync point."""
        first = self.workers[0].learner
        own = first.statistics()
        first.load_statistics(np.mean([worker.learner.statistics() for worker in self.workers], axis=0))
        samples = first.sample(latents, labels)
        first.load_statistics(own)
        return samples
