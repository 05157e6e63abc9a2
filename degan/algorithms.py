"""The interface for algorithms: a worker's step, written as in a paper.

    # degan local EXPERIMENT --code my.py --set mode.name=dpsgd
    class DPSGD(OnGraph):
        def step(self):
            self.train()
            self.model = self.exchange(model=self.model).mean("model")

An algorithm never sees a connection, a lease, a deadline, a checkpoint or a shutdown. Its base class handles all of
these, for built-in and custom algorithms alike.

| derive from | a step is | you write |
| ----------- | --------- | --------- |
| `Algorithm` | training alone | `step` |
| `OnAll`     | one vector, exchanged with all in parts, under a staleness bound | `step` |
| `OnGraph`   | local steps, and vectors exchanged with the neighbours | `step` |
| `OnRounds`  | a round: a leader asks a cohort, which answers | `answer`, `merge` |
| `OnEnd`     | training alone; after the last step, each worker sends vectors to all others | `give`, `finish` |

**Settings** are the typed fields of the class: `beta: Fraction = 0.9` is `mode: {name: my_algorithm, beta: 0.9}`, and
`self.beta`. The base class's settings (`graph`, `slack`, `codec`, `fraction`, `local_steps`, ...) are inherited.

**State** is every array and number that `start` puts on `self`, under a name without a leading underscore. It is in
each checkpoint, and a resume restores it exactly. A worker that joins by copying a peer's model begins with the state
that `start` creates.

**Vectors** are named, one-dimensional float32 arrays. Names and sizes are the same in every step. They are not
declared: before the rendezvous the algorithm takes a few steps in a dry run, which also reports its errors. A named
vector may also hold integers or booleans, which are sent losslessly with any codec.

**Arrays** that you read are yours: change them or keep them. Arrays that you pass are copied, so you may change them
afterwards. This holds wherever the class is defined. `class Mine(OnAll, zero_copy=True)` skips these copies for speed.
Modifying `self.model` without storing it in a variable updates the networks: `self.model[part] = 0`, or
`prune(self.model)`.
"""

import functools
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from types import FrameType
from typing import Any, ClassVar, NamedTuple, Protocol, overload

import numpy as np

from degan.settings.schema.base import Fraction, Natural, Positive, Rate, Seconds, Weight
from degan.utils.integer_vectors import pack_integers, unpack_integers
from peers.rules.outer import OuterStep

__all__ = [
    "Algorithm",
    "Fraction",
    "Layer",
    "Natural",
    "OnAll",
    "OnEnd",
    "OnGraph",
    "OnRounds",
    "OuterStep",
    "Positive",
    "Rate",
    "Received",
    "Seconds",
    "Vectors",
    "Weight",
]

Vectors = Mapping[str, np.ndarray]
"""One-dimensional arrays by name: float32, or else integers or booleans."""

# The name of the vector that `OnGraph.offer` always sends, and sends losslessly.
DETAILS = "details"
# Called in each local step with the gradient, the corresponding weights, and their slice of `model`; returns the
# gradient to apply.
Correct = Callable[[Any, Any, slice], Any]


class Layer(NamedTuple):
    """A trainable tensor: `self.model[layer.part].reshape(layer.shape)`.

    Attributes:
        part: the tensor's slice of `model`.
        shape: the tensor's shape in its network.
    """

    part: slice
    shape: tuple[int, ...]


class Provided[Value]:
    """Like `property`, but an algorithm can override it with a setting or attribute of the same name."""

    def __init__(self, read: Callable[[Any], Value]):
        self._read, self.__doc__ = read, read.__doc__

    @overload
    def __get__(self, algorithm: None, kind: type) -> Provided[Value]: ...
    @overload
    def __get__(self, algorithm: object, kind: type | None = None) -> Value: ...
    def __get__(self, algorithm: object, kind: type | None = None) -> Value | Provided[Value]:
        return self if algorithm is None else self._read(algorithm)


class Received(Mapping[int, dict[str, np.ndarray]]):
    """The received vectors by worker, in order, including our own. Dead, late and rejected workers are absent.

    `received[worker][name]` is one vector. degan constructs this mapping; an algorithm only reads it.

    Args:
        weights, ages: see the attributes.
        vectors: returns a worker's vectors by name, as new arrays.
        mean: returns the mean of the vectors with a given name, as a new array.
        total: returns the sum of a list of vectors, as a new array.

    Attributes:
        weights: the averaging weights by worker number. They sum to 1, even if workers are missing.
        ages: how many exchanges old each worker's vectors are; above 0 only with a `slack`.
    """

    def __init__(
        self,
        weights: Mapping[int, float],
        ages: Mapping[int, int],
        vectors: Callable[[int], dict[str, np.ndarray]],
        mean: Callable[[str], np.ndarray],
        total: Callable[[list[np.ndarray]], np.ndarray] = lambda vectors: functools.reduce(np.add, vectors),
    ):
        self.weights, self.ages = weights, ages
        self._vectors, self._mean, self._sum = vectors, mean, total
        self._flow: Callable[[Received, str], np.ndarray] | None = None
        self._repair_steps: Callable[[], int] = lambda: 0

    def mean(self, name: str) -> np.ndarray:
        """Return the weighted mean of one vector. The settings `reduce`, `share` and `codec` can alter the rule.

        Args:
            name: the name under which the vector was sent.

        Raises:
            KeyError: no vector has this name.
        """
        try:
            return self._mean(name)
        except KeyError:
            # Integer vectors are packed and sent under a different name.
            return np.asarray(sum(weight * self[worker][name] for worker, weight in self.weights.items()), np.float32)

    def sum(self, name: str, workers: Iterable[int] | None = None) -> np.ndarray:
        """Return the unweighted sum of one vector over `workers`. In `OnRounds`, any robust aggregation applies.

        Args:
            name: the name under which the vector was sent.
            workers: some of the workers in this mapping; None for all.

        Raises:
            KeyError: no vector has this name.
        """
        if workers is None:
            workers = self.weights
        summands = [unpack_integers(self._vectors(worker))[name] for worker in workers]
        if not summands or summands[0].dtype.kind == "f":
            return self._sum(summands)
        total: np.ndarray = np.sum(summands, axis=0)
        return total

    def total(self, vectors: Iterable[np.ndarray]) -> np.ndarray:
        """Like `sum`, but for arbitrary vectors, such as earlier answers that a leader has stored.

        Args:
            vectors: one or more float32 vectors of the same size.
        """
        summands = list(vectors)
        return self._sum(summands) if len(summands) > 1 else summands[0].copy()

    def flow(self, name: str) -> np.ndarray:
        """Return this worker's inflow minus outflow of a vector (`OnGraph` only). All workers' flows sum to zero.

        With symmetric weights it is `mean` minus our own vector. A fault can change the sum; see `repair_steps`.

        Args:
            name: the name under which the vector was sent.

        Raises:
            ValueError: this is not the result of `OnGraph.exchange` with vectors as keyword arguments.
        """
        if self._flow is None:
            raise ValueError("flow needs the result of OnGraph.exchange, called with vectors as keyword arguments")
        return self._flow(self, name)

    @property
    def repair_steps(self) -> int:
        """The number of steps over which to cancel accumulated flows after a fault; normally 0.

        After a fault has changed the sum of the flows, it is positive in one step, the same on all workers. A worker
        that accumulates its flows then subtracts its current total, in equal fractions over this many steps.
        """
        return self._repair_steps()

    def with_flows(self, flow: Callable[[Received, str], np.ndarray], repair_steps: Callable[[], int]) -> Received:
        """Set the functions that implement `flow` and `repair_steps`, and return `self`. Called by a runner."""
        self._flow, self._repair_steps = flow, repair_steps
        return self

    def __getitem__(self, worker: int) -> dict[str, np.ndarray]:
        if worker not in self.weights:
            raise KeyError(worker)
        return unpack_integers(self._vectors(worker))

    def __iter__(self) -> Iterator[int]:
        return iter(self.weights)

    def __len__(self) -> int:
        return len(self.weights)

    def keep(self) -> None:
        """Copy all vectors and means. A runner calls this before it reuses their buffers."""
        vectors = {worker: self._vectors(worker) for worker in self.weights}
        means = {name: self._mean(name) for name in next(iter(vectors.values()), ())}
        self._vectors = lambda worker: {name: vector.copy() for name, vector in vectors[worker].items()}
        self._mean = lambda name: means[name].copy()


class AllExchange(Protocol):
    """The communication backend of `OnAll`. For Redis, see `degan.core.runtime.partial_exchange.backend`.

    `combine` and `agree` may change the array that they get.
    """

    def combine(self, gradient: np.ndarray) -> np.ndarray: ...
    def agree(self, model: np.ndarray) -> np.ndarray: ...

    def combine_in_place(self) -> bool:
        """Run `OnAll.combine_in_place`, or return False if the caller must fall back to copying."""
        return False

    def agree_in_place(self) -> bool:
        """Run `OnAll.agree_in_place`, or return False if the caller must fall back to copying."""
        return False


class GraphExchange(Protocol):
    """The communication backend of `OnGraph`. For Redis, see `degan.core.runtime.graph.runner.GraphRunner`."""

    def exchange(self, each: Callable[[int], Vectors] | None, vectors: Vectors) -> Received: ...
    def offer(self, vectors: Vectors) -> Received: ...
    def degrees(self) -> tuple[int, int]: ...


class _Training(Protocol):
    """The backend of the local methods of `Algorithm`; see `degan.core.runtime.training.Training`."""

    size: int
    samples: int

    @property
    def layers(self) -> dict[str, Layer]: ...
    @property
    def lr(self) -> float: ...
    @property
    def networks(self) -> list[str]: ...
    def isolated(self, values: np.ndarray) -> np.ndarray: ...
    def model(self, caller: FrameType) -> np.ndarray: ...
    def load_model(self, values: np.ndarray) -> None: ...
    def network(self, name: str, caller: FrameType) -> np.ndarray: ...
    def load(self, name: str, values: np.ndarray) -> None: ...
    def train(self, correct: Correct | None, on_device: bool) -> int: ...
    def to_device(self, values: np.ndarray) -> Any: ...
    def to_host(self, values: Any) -> np.ndarray: ...
    def data(self, batches: int) -> Iterable[Any]: ...
    def gradient(self, same_batch: bool) -> np.ndarray: ...
    def apply(self, gradient: np.ndarray) -> None: ...
    def note(self, figures: Mapping[str, float]) -> None: ...


class _Driver(Protocol):
    """What an algorithm needs from its caller; see `degan.core.runtime.driver.Driver`."""

    seed: int

    @property
    def gan(self) -> Any: ...
    def exchanging(self, *vectors: object) -> AbstractContextManager[None]: ...
    def sample(self, live: list[int]) -> list[int]: ...


class Algorithm:
    """An algorithm whose workers train alone, and the base class of all algorithms.

    Attributes:
        worker, workers: this worker's number, and how many the run has.
        t: the current step, counted from 1.
        lr_share: the factor by which `schedule` and `warm_up` scale the learning rates in this step; 1 without them.
        search_space: the values that the arena tries for the key settings, as `{"local_steps": [1, 5, 20]}`.
        keep_local: the tensors that are never sent; used if the experiment's `keep_local` is empty.
        uses_sgd: whether `optimiser.algorithm` is `sgd`, whose steps are proportional to the gradient.
    """

    worker: int
    workers: int
    t: int
    lr_share: float
    search_space: ClassVar[Mapping[str, Sequence[Any]]] = {}
    keep_local: ClassVar[Sequence[str]] = ()
    uses_sgd: bool
    # Set by `degan.core.runtime.driver`.
    _training: _Training
    _driver: _Driver
    _is_zero_copy = False
    # The class of `gan`, if it is a subclass of `degan.core.runtime.gan.Gan`.
    _gan_class: ClassVar[type | None] = None

    def __init_subclass__(cls, zero_copy: bool = False, **others: Any):
        """With `zero_copy`, a class uses the runner's buffers directly. Subclasses do not inherit the flag.

        Such a class must use an array only in the method that received it, and must not modify its arguments or any
        array that it has passed on or returned. If `merge` takes optimiser steps, it must return the trained networks.
        """
        super().__init_subclass__(**others)
        cls._is_zero_copy = zero_copy

    @functools.cached_property
    def random(self) -> np.random.Generator:
        """A random generator seeded by worker and step, so that a resumed run repeats its draws."""
        return np.random.default_rng((self._driver.seed, self.t))

    def start(self) -> Any:
        """Create the algorithm's state; the networks have their initial weights."""

    def step(self) -> None:
        """Run one step on this worker. Subclasses of `Algorithm`, `OnAll` and `OnGraph` must define it."""
        raise NotImplementedError

    @property
    def model(self) -> np.ndarray:
        """A flat copy of the trainable parameters, then the running statistics. Assign to it or a slice to load.

        Raises:
            ValueError: the assigned value is not a float32 vector of this size.
        """
        return self._training.model(sys._getframe(1))

    @model.setter
    def model(self, values: np.ndarray) -> None:
        self._training.load_model(values)

    @property
    def trained(self) -> slice:
        """The slice of `model` with the trainable parameters. The rest is running statistics: only average those."""
        return slice(0, self._training.size)

    @Provided
    def layers(self) -> dict[str, Layer]:
        """The trainable tensors of `model` in order, keyed by checkpoint name, such as `classifier.head.weight`."""
        return self._training.layers

    @Provided
    def samples(self) -> int:
        """How many training samples this worker holds."""
        return self._training.samples

    @Provided
    def lr(self) -> float:
        """The scheduled learning rate of this step; for a GAN, that of the generator."""
        return self._training.lr

    def train(self, correct: Correct | None = None, on_device: bool = False) -> int:
        """Take `local_steps` steps on this worker's data, and return the number taken: a straggler may take fewer.

        Args:
            correct: called as `correct(gradient, weights, part)` before each optimiser step, and returns the gradient
                to apply. `part` is the slice of `model` that both vectors cover, such as one network of a GAN.
            on_device: whether `correct` takes and returns vectors of the type that `to_device` returns, which avoids
                copies to the host. A non-finite result is then replaced by zeros.

        Raises:
            ValueError: `correct` does not return a float32 vector.
            UsageError: `correct` is combined with `discriminator_steps` above 1.
        """
        return self._training.train(correct, on_device)

    def to_device(self, values: np.ndarray) -> Any:
        """Copy a vector to the networks' device: an array on CPU, else a tensor. Both support slices and `+ - * /`.

        Args:
            values: a one-dimensional float32 array.

        Raises:
            ValueError: `values` has another type or shape.
        """
        return self._training.to_device(values)

    def to_host(self, values: Any) -> np.ndarray:
        """Return a copy of a vector as a NumPy array.

        Args:
            values: a vector of the type that `to_device` returns.
        """
        return self._training.to_host(values)

    def data(self, batches: int) -> Iterable[Any]:
        """Return the next batches of this worker's data, each with `samples` and `labels`.

        Args:
            batches: how many batches to draw. They are drawn as you iterate.
        """
        return self._training.data(batches)

    def gradient(self, same_batch: bool = False) -> np.ndarray:
        """Compute the gradient at `model` on one batch.

        Args:
            same_batch: use this step's latest batch again, instead of the next one.

        Returns:
            A new float32 vector of the size of `model[trained]`; zeros if the gradient is not finite.

        Raises:
            ValueError: `same_batch` is set before this step's first batch.
            UsageError: `discriminator_steps` is above 1.
        """
        return self._training.gradient(same_batch)

    def apply(self, gradient: np.ndarray) -> None:
        """Take one optimiser step with this gradient. A non-finite gradient is counted and skipped.

        Args:
            gradient: a vector of the size of `model[trained]`.

        Raises:
            ValueError: it is not a one-dimensional float32 array.
        """
        self._training.apply(gradient)

    @property
    def networks(self) -> list[str]:
        """The names of the networks. `ema` is the generator's EMA, which is used for samples and metrics."""
        return self._training.networks

    def network(self, name: str) -> np.ndarray:
        """Return a copy of one network's parameters and running statistics, as a float32 vector.

        Args:
            name: one of `networks`, such as `generator`, `discriminator`, `ema` or `classifier`.

        Raises:
            ValueError: the run has no such network.
        """
        return self._training.network(name, sys._getframe(1))

    def load(self, name: str, values: np.ndarray) -> None:
        """Replace one network's parameters and running statistics.

        Args:
            name: one of `networks`.
            values: a vector as `network` returns it.

        Raises:
            ValueError: the run has no such network, or `values` has another type or size.
        """
        self._training.load(name, values)

    @property
    def gan(self) -> Any:
        """Access to a GAN's individual networks: generated samples, single-network steps, and discriminator feedback.

        See `degan.core.runtime.gan.Gan`.

        Raises:
            ValueError: the run trains no GAN.
        """
        return self._driver.gan

    def note(self, **figures: float) -> None:
        """Show metrics of this step in the log, the live table and the report.

        Args:
            figures: numbers by name, as in `self.note(drift=0.3)`. One with the name of a training metric replaces it.

        Raises:
            ValueError, TypeError: a value is not a real number.
        """
        self._training.note(figures)


class OnAll(Algorithm):
    """Peers that exchange one vector with all others, one part of it in each step (`parts`).

    Each step calls one method, once. An extra step without data follows the last one and flushes pending updates:
    in it `train` takes no step, and `gradient` is zeros.
    """

    _exchange: AllExchange

    def combine(self, gradient: np.ndarray) -> np.ndarray:
        """Return the mean (or `reduce`) of our gradient and the received gradients; each value counts exactly once.

        Args:
            gradient: this worker's whole gradient, as `Algorithm.gradient` returns it.
        """
        with self._driver.exchanging(gradient):
            return self._exchange.combine(self._training.isolated(gradient))

    def combine_in_place(self) -> None:
        """Like `self.apply(self.combine(self.gradient()))`, but copy only the exchanged parts off the device."""
        if not self._exchange.combine_in_place():
            self.apply(self.combine(self.gradient()))

    def agree_in_place(self) -> None:
        """Like `self.model = self.agree(self.model)`, but copy and modify only the exchanged parts."""
        if not self._exchange.agree_in_place():
            self.model = self.agree(self.model)

    def agree(self, model: np.ndarray) -> np.ndarray:
        """Return `model` moved towards the workers' consensus. Running statistics are averaged at sync points.

        Args:
            model: this worker's whole model, in the format of `Algorithm.model`.
        """
        with self._driver.exchanging(model):
            return self._exchange.agree(self._training.isolated(model))


class OnGraph(Algorithm):
    """Peers that exchange vectors with their neighbours on the configured graph.

    Each step has the same number of exchanges, with the same names.

    Attributes:
        local_steps: the setting `mode.local_steps`, the number of steps that `train` takes.
    """

    local_steps: int
    _exchange: GraphExchange

    @Provided
    def in_degree(self) -> int:
        """How many neighbours send to this worker in the next exchange, including any that are dead."""
        return self._exchange.degrees()[0]

    @Provided
    def out_degree(self) -> int:
        """How many workers this worker sends to in the next exchange; may differ from `in_degree` if directed."""
        return self._exchange.degrees()[1]

    def exchange(self, each: Callable[[int], Vectors] | None = None, **vectors: np.ndarray) -> Received:
        """Send vectors to the neighbours and receive theirs: from the same exchange, or older ones with a `slack`.

        Args:
            each: builds a separate message for each neighbour. It is called with each neighbour's number, and then with
                this worker's.
            vectors: the named vectors to send to all neighbours.

        Returns:
            The vectors of the neighbours and of this worker, with the graph's averaging weights.
        """
        with self._driver.exchanging(*vectors.values()):
            pack_for = (lambda worker: pack_integers(each(worker))) if callable(each) else each
            return self._exchange.exchange(pack_for, pack_integers(vectors))

    def offer(self, **vectors: np.ndarray) -> Received:
        """Like `exchange`, but for vectors that seldom change, such as the networks of a population.

        A vector that is unchanged since the previous exchange is not sent again. A vector named `details` is always
        sent, losslessly with any codec: use it for metadata about the other vectors, such as learning rates.

        The workers need not reach consensus, so a restarted worker resumes with the networks and state of its own
        checkpoint, however far ahead the others are.

        Args:
            vectors: the named vectors to offer to all neighbours.

        Returns:
            The latest vectors of the neighbours and of this worker.
        """
        with self._driver.exchanging(*vectors.values()):
            return self._exchange.offer(pack_integers(vectors))


class OnRounds(Algorithm):
    """Rounds between a leader and its cohort. The default methods implement FedAvg.

    The shared vectors are the run's global state, and survive a change of leader. Evaluation, sampling and checkpoints
    use the shared vector that is named after a network, or `model` for all networks.

    If `ask` returns something other than the shared vectors, these are not sent in every round. The workers that may
    lead then read them every `standby` rounds, along with the state of any optimiser that `merge` uses.

    Attributes:
        cohort: the numbers of the workers that take part in this round.
        swapped: the name of a network that cohort members swap at random every `swap_every` epochs, together with its
            optimiser state. A member keeps its current network until the replacement has fully arrived.
    """

    cohort: list[int]
    swapped: str = ""
    _is_in_place = False

    def __init_subclass__(cls, in_place: bool = False, **others: Any):
        """With `in_place`, a leader sums the answers as they arrive. It implies `zero_copy`, and is not inherited.

        `merge` then reads only `answers.weights` and, once for each name, `answers.mean`. If the class defines `ask`,
        `merge` may modify the shared vectors and return them.
        """
        if in_place:
            others.setdefault("zero_copy", True)
        super().__init_subclass__(**others)
        cls._is_in_place = in_place

    def start(self) -> Vectors:
        """Return the initial shared vectors, which must be the same on every worker."""
        return {"model": self.model}

    def choose(self, live: list[int]) -> list[int]:
        """On the leader: select the cohort from the live workers; by default according to `fraction` and `sampling`.

        Args:
            live: the numbers of the workers that can take part.

        Returns:
            At least one of these numbers.
        """
        return self._driver.sample(live)

    def ask(self, shared: Vectors) -> Vectors:
        """On the leader: return the vectors to send to the cohort. Workers that may lead read all shared vectors.

        Args:
            shared: the current shared vectors, from `start` or the latest `merge`.
        """
        return shared

    def answer(self, asked: Vectors) -> Vectors:
        """On a cohort member: train, and return the vectors to send to the leader.

        Args:
            asked: the vectors that the leader's `ask` has returned.
        """
        self.model = asked["model"]
        self.train()
        return {"model": self.model}

    def merge(self, shared: Vectors, answers: Received) -> Vectors:
        """On the leader: return the next shared vectors. A round with too few answers is void, and is not merged.

        Args:
            shared: the shared vectors before this round.
            answers: the results of `answer` that arrived in time, by worker.

        Returns:
            Vectors with the same names and sizes as those of `start`.
        """
        return {"model": answers.mean("model")}

    def on_unmerged(self) -> None:
        """On a cohort member: undo the state changes of the latest `answer`, whose result was not merged.

        The answer was late or rejected, or its round was void or lost with a leader. This is called once, before the
        next `answer` and the next sync point.
        """


class OnEnd(Algorithm):
    """Workers that train alone and communicate once; by default, one-shot averaging.

    The last exchange has a deadline and a quorum (`deadline_s`, `quorum`). A worker's vectors stay readable for a day
    after it ends, so workers may end at any time.

    Attributes:
        mixes_generators: set it if `finish` calls `gan.mix`. A conditional generator then records the classes that it
            is trained on, so that each class is sampled from the generators that have seen it.
    """

    mixes_generators: ClassVar[bool] = False

    def step(self) -> None:
        """Run one step on this worker; by default `train`."""
        self.train()

    def give(self) -> Vectors:
        """Return the vectors to send to all other workers after the last step."""
        return {name: self.network(name) for name in self.networks}

    def finish(self, given: Received) -> None:
        """Combine all workers' vectors. `given.weights` are proportional to sample counts; `train` still works.

        Args:
            given: the results of `give` that arrived in time, by worker.
        """
        for name in self.networks:
            self.load(name, given.mean(name))
