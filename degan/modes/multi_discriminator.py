"""Multi-discriminator (MD-GAN): the leader holds the one generator, every worker a discriminator and its own data.

    leader: k batches of fakes to all workers
    worker at place j of the cohort: discriminator steps on its own data and fakes j + 1 (mod k) -> the gradient of G's
        loss at fakes j (mod k), its feedback
    leader: each batch's feedbacks summed, over the number of answers -> back through G -> one step of its optimiser
    every few epochs: each worker passes its discriminator on to another

A feedback is the gradient of the mean loss over a batch, so the chain rule does the rest: with one worker a round is
a plain alternating GAN step, and with equal discriminators a step on their mean loss. D is in its training mode
throughout; for a feedback its parameters are frozen, and its running statistics include the fakes, as in any GAN step.

With `own_classes` the k batches are one pool with round-robin classes. For each real image of its batch a worker takes
a fake of the same class from the pool, so it judges only the classes that it holds, in its own proportions, and it
keeps its discriminator. Its feedback is zero for the other fakes. It sends no counts of its classes, but the leader
can see from the feedback which ones it holds.

`reduce` selects robust aggregation instead of the sum, over the feedbacks to one batch; it needs at least three.

Invariants: a feedback is left out and counted if it is late or not finite, or if its norm is far above usual.
Without a quorum G stays unchanged. No worker waits for another worker's discriminator. When the leader dies, G's
training since the newest state (`state_every`) is lost, and of the discriminators only the leader's.

Source: Hardy, Le Merrer, Sericola, "MD-GAN", IPDPS 2019, algorithm 1. Departures: succession of leaders, an adaptive
deadline and a quorum (in the paper, the server waits for all); each discriminator step has a batch of its own; the swap
is a derangement; the optimiser state moves with a discriminator unless `swap_optimiser` is false. `own_classes` follows
AsynDGAN (Chang et al., CVPR 2020), where each site sends the leader its labels; here it picks from a pool instead.
"""

import math
from typing import Literal

import numpy as np

from degan.algorithms import OnRounds, Received, Vectors


class MultiDiscriminator(OnRounds, zero_copy=True):
    """The leader's generator learns from the discriminators of all workers."""

    swapped = "discriminator"
    batches: int | Literal["log"]
    own_classes: bool
    discriminator_steps: int

    def start(self) -> Vectors:
        return {"generator": self.network("generator")}

    def ask(self, shared: Vectors) -> Vectors:
        return {"fakes": self.gan.make_fakes(self.k, self._pool_labels() if self.own_classes else None)}

    def answer(self, asked: Vectors) -> Vectors:
        if self.own_classes:
            return {"feedback": self._judge_own_classes(asked["fakes"])}
        position = self.cohort.index(self.worker)
        fakes = np.split(asked["fakes"], self.k)
        for real in self.data(self.discriminator_steps):
            self.gan.train_discriminator(real, fakes[(position + 1) % self.k])
        return {"feedback": self.gan.feedback(fakes[position % self.k])}

    def _pool_labels(self) -> np.ndarray:
        """The classes of this round's fakes. The rotation continues across rounds, so classes stay balanced."""
        count = self.k * self.gan.batch_size
        return np.asarray((self.t * count + np.arange(count)) % self.gan.classes)

    def _judge_own_classes(self, fakes: np.ndarray) -> np.ndarray:
        """The feedback to the pool, after the discriminator's steps on fakes of the classes of its batches."""
        pool_labels = self._pool_labels()
        pool = fakes.reshape(len(pool_labels), -1)
        for real in self.data(self.discriminator_steps):
            labels = real.labels.numpy()
            rows = np.empty(len(labels), np.int64)
            for label in np.unique(labels):
                candidates = self.random.permutation(np.flatnonzero(pool_labels == label))
                rows[labels == label] = np.resize(candidates, np.count_nonzero(labels == label))
            self.gan.train_discriminator(real, pool[rows], labels)
        feedback = np.zeros_like(pool)
        np.add.at(feedback, rows, self.gan.feedback(pool[rows], labels).reshape(len(rows), -1))
        return feedback.reshape(-1)

    def merge(self, shared: Vectors, answers: Received) -> Vectors:
        if self.own_classes:
            self.gan.train_generator(dict(enumerate(np.split(answers.mean("feedback"), self.k))))
            return {"generator": self.network("generator")}
        workers_by_batch: dict[int, list[int]] = {}
        for worker in answers:
            workers_by_batch.setdefault(self.cohort.index(worker) % self.k, []).append(worker)
        feedbacks = {
            batch: answers.sum("feedback", workers) / np.float32(len(answers))
            for batch, workers in workers_by_batch.items()
        }
        self.gan.train_generator(feedbacks)
        return {"generator": self.network("generator")}

    @property
    def k(self) -> int:
        """The number of batches in a round; the same for the whole run, however many workers are live."""
        configured = max(1, math.floor(math.log(self.workers))) if self.batches == "log" else self.batches
        # A pool has every class.
        return max(configured, math.ceil(self.gan.classes / self.gan.batch_size)) if self.own_classes else configured
