"""MLPs and Adam in NumPy, on views of one vector. At this size a step is several times faster than in PyTorch."""

import itertools
import math

import numpy as np

SLOPE = np.float32(0.2)


class Mlp:
    """Linear layers with leaky ReLUs between them.

    Args:
        weights: float32 (Mlp.size(widths),), which stays the caller's.
    """

    def __init__(self, widths: tuple[int, ...], weights: np.ndarray):
        self.weights = weights
        self.gradient = np.zeros_like(weights)
        self.layers = _layers(widths, weights)
        self._gradients = _layers(widths, self.gradient)
        self._inputs: list[np.ndarray] = []

    @staticmethod
    def size(widths: tuple[int, ...]) -> int:
        return sum((inputs + 1) * outputs for inputs, outputs in itertools.pairwise(widths))

    def initialise(self, random: np.random.Generator) -> None:
        """As PyTorch's `Linear`."""
        for matrix, bias in self.layers:
            for values in (matrix, bias):
                values[:] = random.uniform(-1, 1, values.shape) / math.sqrt(len(matrix))

    def __call__(self, values: np.ndarray) -> np.ndarray:
        self._inputs = []
        for matrix, bias in self.layers:
            if self._inputs:
                values = np.maximum(values, SLOPE * values)
            self._inputs.append(values)
            values = values @ matrix + bias
        return values

    def features(self, values: np.ndarray) -> np.ndarray:
        """The input of the last layer."""
        self(values)
        return self._inputs[-1]

    def backward(self, gradient: np.ndarray) -> np.ndarray:
        """From the gradient of the last call's output, fill `self.gradient` and return the gradient of its input."""
        for index in reversed(range(len(self.layers))):
            inputs = self._inputs[index]
            matrix_gradient, bias_gradient = self._gradients[index]
            np.matmul(inputs.T, gradient, out=matrix_gradient)
            gradient.sum(axis=0, out=bias_gradient)
            gradient = (self.layers[index][0] @ gradient.T).T
            if index:
                gradient = gradient * np.maximum(np.sign(inputs), SLOPE)
        return gradient


def _layers(widths: tuple[int, ...], vector: np.ndarray) -> list[tuple[np.ndarray, np.ndarray]]:
    """Views of a matrix (inputs, outputs) and a bias for each layer."""
    layers = []
    for inputs, outputs in itertools.pairwise(widths):
        block, vector = np.split(vector, [(inputs + 1) * outputs])
        layers.append((block[:-outputs].reshape(inputs, outputs), block[-outputs:]))
    return layers


class Adam:
    def __init__(self, weights: np.ndarray, betas: tuple[float, float]):
        self._weights, self._betas = weights, betas
        self._mean, self._square = np.zeros_like(weights), np.zeros_like(weights)
        self._steps = 0

    def step(self, gradient: np.ndarray, rate: float) -> None:
        first, second = self._betas
        self._steps += 1
        # The small terms keep the averages of unused weights from becoming subnormal, which is slow.
        self._square += (1 - second) * (gradient * gradient + 1e-30 - self._square)
        if first:
            self._mean += (1 - first) * (gradient + 1e-30 - self._mean)
            gradient = self._mean

        correction = math.sqrt(1 - second**self._steps)
        scale = rate * correction / (1 - first**self._steps)
        self._weights -= scale * gradient / (np.sqrt(self._square) + 1e-8 * correction)


def cross_entropy(logits: np.ndarray, labels: np.ndarray) -> tuple[float, np.ndarray]:
    """The mean loss, and its gradient for the logits (batch, classes)."""
    logits = logits - logits.max(axis=1, keepdims=True)
    exponentials = np.exp(logits)
    totals = exponentials.sum(axis=1)
    rows = np.arange(len(labels))
    gradient = exponentials / totals[:, None]
    gradient[rows, labels] -= 1
    return float((np.log(totals) - logits[rows, labels]).mean()), gradient / len(labels)
