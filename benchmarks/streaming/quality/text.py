"""A character-level language model. It needs only NumPy, so that other systems' workers can train it too."""

from pydoc_data.topics import topics

import numpy as np

from benchmarks.streaming.quality.networks import Adam, Mlp, cross_entropy

CHARACTERS, CONTEXT, EMBEDDING = 96, 8, 12
PREDICTOR = (CONTEXT * EMBEDDING, 96, 96, CHARACTERS)
WEIGHTS = CHARACTERS * EMBEDDING + Mlp.size(PREDICTOR)
TEXT_BATCH, BLOCK, HELD_OUT_WINDOWS = 32, 1000, 8000


def draw_windows(blocks: np.ndarray, count: int, random: np.random.Generator) -> np.ndarray:
    """Contexts with their next character, (count, CONTEXT + 1)."""
    rows = random.integers(len(blocks), size=(count, 1))
    return blocks[rows, random.integers(BLOCK - CONTEXT, size=(count, 1)) + np.arange(CONTEXT + 1)]


class TextLearner:
    """An MLP on the embeddings of the last characters. The rate falls linearly to 0 in the last third of the run."""

    def __init__(self, shard: np.ndarray, rate: float, seed: int, worker: int):
        self._shard, self._rate = shard, rate
        self._random = np.random.default_rng([seed, worker + 1])
        self.weights = np.empty(WEIGHTS, np.float32)
        embeddings, rest = np.split(self.weights, [CHARACTERS * EMBEDDING])
        self.embeddings = embeddings.reshape(CHARACTERS, EMBEDDING)
        self.predictor = Mlp(PREDICTOR, rest)
        self._optimiser = Adam(self.weights, (0.9, 0.999))

        common = np.random.default_rng(seed)
        embeddings[:] = common.standard_normal(embeddings.size)
        self.predictor.initialise(common)

    def loss(self, windows: np.ndarray) -> tuple[float, np.ndarray]:
        contexts = self.embeddings[windows[:, :-1]].reshape(len(windows), -1)
        return cross_entropy(self.predictor(contexts), windows[:, -1])

    def gradient(self) -> np.ndarray:
        """On the next batch."""
        windows = draw_windows(self._shard, TEXT_BATCH, self._random)
        of_contexts = self.predictor.backward(self.loss(windows)[1]).reshape(-1, EMBEDDING)
        of_embeddings = (np.arange(CHARACTERS)[:, None] == windows[:, :-1].ravel()).astype(np.float32) @ of_contexts
        return np.concatenate([of_embeddings.ravel(), self.predictor.gradient])

    def rate(self, progress: float) -> float:
        return self._rate * min(1, 3 * (1 - progress))

    def step(self, progress: float) -> None:
        self._optimiser.step(self.gradient(), self.rate(progress))


class Text:
    """Python's built-in help, of which every tenth block is held out."""

    learner = TextLearner

    def __init__(self) -> None:
        text = " ".join(" ".join(dict.fromkeys(topics.values())).split())
        codes = np.array([min(ord(character) - ord(" "), CHARACTERS - 1) for character in text])
        blocks = codes[: len(codes) // BLOCK * BLOCK].reshape(-1, BLOCK)
        self.train = blocks[np.arange(len(blocks)) % 10 > 0]
        self._held_out = draw_windows(blocks[::10], HELD_OUT_WINDOWS, np.random.default_rng(0))
        self._judged = TextLearner(self.train, 0.0, 0, 0)

    def loss(self, weights: np.ndarray) -> float:
        """The held-out loss, in nats per character."""
        self._judged.weights[:] = weights
        return self._judged.loss(self._held_out)[0]

    def score(self, fastest: TextLearner, mean: np.ndarray) -> float:
        return self.loss(mean)

    def baseline(self) -> float:
        """The held-out loss of the characters' frequencies."""
        counts = np.bincount(self.train.ravel(), minlength=CHARACTERS) + 1
        return float(-np.log(counts / counts.sum())[self._held_out[:, -1]].mean())
