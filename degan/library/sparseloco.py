"""SparseLoCo: as DiLoCo, but a worker sends only the largest values of its update, in two bits each, to all others.

What it has not sent stays in `error`, which decays, and replaces DiLoCo's outer momentum. Each layer is cut
into chunks, and `density` of each chunk is sent. A value is one uint16: its index in the chunk, its sign, and which of
the chunk's two magnitudes it has.

Invariant: workers that get the same messages take the same outer step, so their models stay equal. That needs the
defaults of `graph`, `slack`, `share` and `codec`. A message that only some workers get leaves them a step apart.

Source: Sarfi et al., "Communication Efficient LLM Pre-training with SparseLoCo", 2025 (arXiv:2508.15706). Departures:
chunks are runs of 4,096 values and not tiles; the magnitudes are the means of the smaller and the larger half; indices
take 12 bits; the local optimiser is that of the settings, and not AdamW.
"""

import math

import numpy as np

from degan.algorithms import Fraction, OnGraph, Rate, Vectors

CHUNK = 4096


class SparseLoCo(OnGraph):
    density: Fraction = 0.03
    error_decay: Fraction = 0.95
    outer_lr: Rate = 1.0
    graph = {"kind": "complete"}
    local_steps = 15
    search_space = {"local_steps": [5, 15, 40], "density": [0.03, 0.1, 0.3], "outer_lr": [0.5, 1.0, 2.0]}

    def start(self) -> None:
        self.error = np.zeros_like(self.model[self.trained])
        parts = [layer.part for layer in self.layers.values()]
        self._chunks = [slice(i, min(i + CHUNK, one.stop)) for one in parts for i in range(one.start, one.stop, CHUNK)]
        self._counts = [max(1, math.ceil(self.density * (chunk.stop - chunk.start))) for chunk in self._chunks]

    def step(self) -> None:
        model, trained = self.model, self.trained
        self.train()
        self.error = self.error_decay * self.error + (model - self.model)[trained]
        message = self.compressed(self.error)
        self.error -= self.expanded(message)

        if (statistics := self.model[trained.stop :]).size:
            message["statistics"] = statistics
        received = list(self.exchange(None, **message).values())
        model[trained] -= self.outer_lr * np.mean([self.expanded(one) for one in received], axis=0)
        if statistics.size:
            model[trained.stop :] = np.mean([one["statistics"] for one in received], axis=0)
        self.model = model

    def compressed(self, vector: np.ndarray) -> dict[str, np.ndarray]:
        magnitudes, codes = [], []
        for chunk, count in zip(self._chunks, self._counts, strict=True):
            absolute = np.abs(vector[chunk])
            indices = np.argsort(absolute, kind="stable")[-count:]
            is_large = np.arange(count) >= count // 2
            magnitudes += [absolute[indices[: max(1, count // 2)]].mean(), absolute[indices[is_large]].mean()]
            codes.append(4 * indices + 2 * (vector[chunk][indices] < 0) + is_large)
        return {"magnitudes": np.array(magnitudes, np.float32), "codes": np.concatenate(codes).astype(np.uint16)}

    def expanded(self, message: Vectors) -> np.ndarray:
        codes, vector = message["codes"].astype(int), np.zeros_like(self.error)
        chunk_ids = np.repeat(np.arange(len(self._chunks)), self._counts)
        starts = np.array([chunk.start for chunk in self._chunks])[chunk_ids]
        values = message["magnitudes"][2 * chunk_ids + codes % 2] * np.where(codes & 2, -1, 1)
        vector.put(starts + codes // 4, values, mode="clip")
        return vector
