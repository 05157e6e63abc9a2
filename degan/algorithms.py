"""The interface for algorithms: a worker's step, written as in a paper.

    class DPSGD(OnGraph):                          python -m launch local EXPERIMENT --code my.py --set mode.name=dpsgd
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
| `OnEnd`     | training alone; after the last step each sends vectors to all | `give`, `finish` |

**Settings** are the typed fields of the class: `beta: Fraction = 0.9` is `mode: {name: my_algorithm, beta: 0.9}`, and
`self.beta`. Those of the base (`graph`, `slack`, `codec`, `fraction`, `local_steps`, ...) are there as well.

**State** is every array and number that `start` puts on `self`, under a name without a leading underscore. It is in
each checkpoint, and a resume restores it exactly. A worker that takes over another one's model begins with what
`start` makes.

**Vectors** are named, one-dimensional float32 arrays. Names and sizes are the same in every step. They are not
declared: before the rendezvous the algorithm takes a few steps in a dry run, which also reports its errors. A vector
with a name may also have integers or booleans, which arrive exactly, whatever the codec is.

**Arrays** that you read are yours: change them or keep them. Arrays that you pass are copied, so you may change them
afterwards. This holds wherever the class is defined. `class Mine(OnAll, zero_copy=True)` gives up the copies for speed.
A write into a `self.model` that you do not keep changes the networks: `self.model[part] = 0`, or `prune(self.model)`.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, ClassVar, Generic, NamedTuple, Protocol, TypeVar, overload

import numpy as np

from degan.settings.schema.base import Fraction, Natural, Positive, Rate, Seconds, Weight
from degan.utils.integer_vectors import packed, unpacked

if TYPE_CHECKING:
    from degan.runtime.driver import Driver
    from degan.runtime.training import Training

__all__ = [
    "Algorithm",
    "Fraction",
    "Layer",
    "Natural",
    "OnAll",
    "OnEnd",
    "OnGraph",
    "OnRounds",
    "Positive",
    "Rate",
    "Received",
    "Seconds",
    "Vectors",
    "Weight",
]

Vectors = Mapping[str, np.ndarray]
# The vector of an offer that is always sent, and losslessly.
DETAILS = "details"
# Called in each local step with the gradient, the weights that it belongs to, and their place in `model`; returns the
# gradient to apply.
Correct = Callable[[Any, Any, slice], Any]

Value = TypeVar("Value")


class Layer(NamedTuple):
    """A trained tensor: `self.model[layer.part].reshape(layer.shape)`."""

    part: slice
    shape: tuple[int, ...]


class Provided(Generic[Value]):
    """As `property`, but an algorithm's own setting or attribute of the same name takes its place."""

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

    Args:
        vectors: gives the vectors of a worker by name, as new arrays.
        mean: gives the mean of the vectors of one name, as a new array.
        total: gives the sum of vectors, as a new array.

    Attributes:
        weights: of each worker, by number. Their sum is 1, whoever is missing.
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
        """The weighted mean of one vector, or what the settings put in its place (`reduce`, `share`, `codec`)."""
        try:
            return self._mean(name)
        except KeyError:
            # Integers travel under another name.
            return np.asarray(sum(weight * self[one][name] for one, weight in self.weights.items()), np.float32)

    def sum(self, name: str, workers: Iterable[int] | None = None) -> np.ndarray:
        """The sum of one vector over these workers, without weights; in rounds by the robust rule of the settings."""
        terms = [unpacked(self._vectors(worker))[name] for worker in (self.weights if workers is None else workers)]
        return self._sum(terms) if not terms or terms[0].dtype.kind == "f" else np.sum(terms, axis=0)

    def total(self, vectors: Iterable[np.ndarray]) -> np.ndarray:
        """As `sum`, of any vectors, such as those that a leader has kept from earlier answers."""
        terms = list(vectors)
        return self._sum(terms) if len(terms) > 1 else terms[0].copy()

    def flow(self, name: str) -> np.ndarray:
        """On a graph: this worker's inflow of a vector minus its outflow. The flows of all workers sum to zero.

        With symmetric weights it is `mean` minus our own vector. A fault can change the sum; see `repair_steps`.
        """
        if self._flow is None:
            raise ValueError("only the result of OnGraph.exchange with vectors by name has flows")
        return self._flow(self, name)

    @property
    def repair_steps(self) -> int:
        """0, except in one step after a fault that has changed the sum of the flows, the same step at all workers.

        A worker that adds its flows up then subtracts its present sum, in equal shares over this many steps.
        """
        return self._repair_steps()

    def with_flows(self, flow: Callable[[Received, str], np.ndarray], repair_steps: Callable[[], int]) -> Received:
        """For a runner: this object, with the functions behind `flow` and `repair_steps`."""
        self._flow, self._repair_steps = flow, repair_steps
        return self

    def __getitem__(self, worker: int) -> dict[str, np.ndarray]:
        if worker not in self.weights:
            raise KeyError(worker)
        return unpacked(self._vectors(worker))

    def __iter__(self) -> Iterator[int]:
        return iter(self.weights)

    def __len__(self) -> int:
        return len(self.weights)

    def keep(self) -> None:
        """Copy everything. A runner calls this before it uses the memory behind the vectors again."""
        vectors = {worker: self._vectors(worker) for worker in self.weights}
        means = {name: self._mean(name) for name in next(iter(vectors.values()), ())}
        self._vectors = lambda worker: {name: vector.copy() for name, vector in vectors[worker].items()}
        self._mean = lambda name: means[name].copy()


class AllExchange(Protocol):
    """The other workers of an `OnAll`. Over Redis: `degan.runtime.on_all.runner.AllRunner`."""

    def combine(self, gradient: np.ndarray) -> np.ndarray: ...
    def agree(self, model: np.ndarray) -> np.ndarray: ...

    def combine_in_place(self) -> bool:
        """As `OnAll.combine_in_place`; False where the caller has to do it by copies."""
        return False

    def agree_in_place(self) -> bool:
        """The same for `OnAll.agree_in_place`."""
        return False


class GraphExchange(Protocol):
    """The neighbours of an `OnGraph`. Over Redis: `degan.runtime.on_graph.runner.GraphRunner`."""

    def exchange(self, each: Callable[[int], Vectors] | None, vectors: Vectors) -> Received: ...
    def offer(self, vectors: Vectors) -> Received: ...
    def degrees(self) -> tuple[int, int]: ...


class Algorithm:
    """An algorithm whose workers train alone, and the common part of all others.

    Attributes:
        worker, workers: this worker's number, and how many the run has.
        t: the number of the step, from 1.
        lr_share: the share of the learning rates that `schedule` and `warm_up` leave in this step; 1 without them.
        search_space: the values that the arena tries for the key settings, as `{"local_steps": [1, 5, 20]}`.
        keep_local: the tensors that stay at their worker, where the experiment's `keep_local` names none.
        uses_sgd: whether `optimiser.algorithm` is `sgd`, whose steps are proportional to the gradient.
    """

    worker: int
    workers: int
    t: int
    lr_share: float
    search_space: ClassVar[Mapping[str, Sequence[Any]]] = {}
    keep_local: ClassVar[Sequence[str]] = ()
    uses_sgd: bool
    # Set by `degan.runtime.driver`.
    _training: Training
    _driver: Driver
    _is_zero_copy = False

    def __init_subclass__(cls, zero_copy: bool = False, **others: Any):
        """With `zero_copy` a class works in the runner's memory; a class that derives from it does not.

        Such a class uses an array only in the method that got it, changes none that it was called with, and does not
        modify what it has passed or returned. If `merge` takes steps of the optimiser, it returns the trained networks.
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
        """One step of this worker."""
        raise NotImplementedError

    @property
    def model(self) -> np.ndarray:
        """All trained values, then all running statistics (BatchNorm); a copy. Assign to it or a slice to load."""
        return self._training.model(sys._getframe(1))

    @model.setter
    def model(self, values: np.ndarray) -> None:
        self._training.load_model(values)

    @property
    def trained(self) -> slice:
        """The place of the trained values in `model`. The rest are running statistics: average them, and no more."""
        return slice(0, self._training.size)

    @Provided
    def layers(self) -> dict[str, Layer]:
        """The trained tensors of `model`, in its order, by their names in a checkpoint: `classifier.head.weight`."""
        return self._training.layers

    @Provided
    def samples(self) -> int:
        """How many training samples this worker holds."""
        return self._training.samples

    @Provided
    def lr(self) -> float:
        """The learning rate of this step, with its schedule; of a GAN the generator's."""
        return self._training.lr

    def train(self, correct: Correct | None = None, on_device: bool = False) -> int:
        """Take `local_steps` steps on this worker's own data; returns how many, since a straggler may take fewer.

        Args:
            on_device: `correct` gets and returns vectors as those of `to_device`, so that none leaves the device.
                There a result that is not finite counts as zeros.
        """
        return self._training.train(correct, on_device)

    def to_device(self, values: np.ndarray) -> Any:
        """A copy of a vector beside the networks: an array on a CPU, else a tensor. Both have slices and `+ - * /`."""
        return self._training.to_device(values)

    def to_host(self, values: Any) -> np.ndarray:
        """The inverse of `to_device`."""
        return self._training.to_host(values)

    def data(self, batches: int) -> Iterable[Any]:
        """The next batches of this worker's own data, each with `samples` and `labels`."""
        return self._training.data(batches)

    def gradient(self, same_batch: bool = False) -> np.ndarray:
        """The gradient at `model` on the next batch, or once more on this step's newest batch; a copy."""
        return self._training.gradient(same_batch)

    def apply(self, gradient: np.ndarray) -> None:
        """One step of the optimiser with a gradient; one that is not finite is counted and skipped."""
        self._training.apply(gradient)

    @property
    def networks(self) -> list[str]:
        """The names of the networks. `ema` is the generator's EMA, which is used for samples and metrics."""
        return self._training.networks

    def network(self, name: str) -> np.ndarray:
        """The part of `model` that is one network: `generator`, `discriminator` or `classifier`; a copy."""
        return self._training.network(name, sys._getframe(1))

    def load(self, name: str, values: np.ndarray) -> None:
        """The inverse of `network`."""
        self._training.load(name, values)

    @property
    def gan(self) -> Any:
        """A GAN's networks, separately: fakes, steps of one network, and the feedback between them.

        See `degan.runtime.gan.Gan`.
        """
        return self._driver.gan

    def note(self, **figures: float) -> None:
        """Show metrics of this step in the log, the live table and the report."""
        self._training.note(figures)


class OnAll(Algorithm):
    """Peers that exchange one vector with all others, one part of it in each step (`parts`).

    A step uses one of the methods, once. An extra step without data follows the last one and flushes pending updates:
    in it `train` takes no step, and `gradient` is zeros.
    """

    _exchange: AllExchange

    def combine(self, gradient: np.ndarray) -> np.ndarray:
        """The mean (or `reduce`) of our gradient and all received ones; each value counts exactly once."""
        with self._driver.exchanging(gradient):
            return self._exchange.combine(gradient)

    def combine_in_place(self) -> None:
        """`self.apply(self.combine(self.gradient()))`, for which only the parts that travel leave the device."""
        if not self._exchange.combine_in_place():
            self.apply(self.combine(self.gradient()))

    def agree_in_place(self) -> None:
        """`self.model = self.agree(self.model)`, which copies and touches only the parts that travel."""
        if not self._exchange.agree_in_place():
            self.model = self.agree(self.model)

    def agree(self, model: np.ndarray) -> np.ndarray:
        """Our model, moved to what the workers agree on. Running statistics are averaged at sync points."""
        with self._driver.exchanging(model):
            return self._exchange.agree(model)


class OnGraph(Algorithm):
    """Peers that exchange vectors with their neighbours on the graph of the settings.

    Each step has the same number of exchanges, with the same names.
    """

    local_steps: int
    _exchange: GraphExchange

    @Provided
    def in_degree(self) -> int:
        """How many neighbours send to this worker in the next exchange, by the graph; some of them may be dead."""
        return self._exchange.degrees()[0]

    @Provided
    def out_degree(self) -> int:
        """How many workers read this one in the next exchange. It differs from `in_degree` on a directed graph."""
        return self._exchange.degrees()[1]

    def exchange(self, each: Callable[[int], Vectors] | None = None, **vectors: np.ndarray) -> Received:
        """Send vectors to the neighbours and receive theirs: from the same exchange, or older ones with a `slack`.

        Args:
            each: for a different message to each neighbour: called with each neighbour's number, and then with our own.
            vectors: by name, for all neighbours.
        """
        with self._driver.exchanging(*vectors.values()):
            of_each = (lambda worker: packed(each(worker))) if callable(each) else each
            return self._exchange.exchange(of_each, packed(vectors))

    def offer(self, **vectors: np.ndarray) -> Received:
        """As `exchange`, for vectors that seldom change, such as the networks of a population.

        A vector that is the same as in the exchange before is not sent again. One called `details` is always sent,
        losslessly with any codec: use it for metadata of the others, such as learning rates.

        The workers need not become alike, so one that returns resumes with the networks and the state of its own
        checkpoint, however far the others are by now.
        """
        with self._driver.exchanging(*vectors.values()):
            return self._exchange.offer(packed(vectors))


class OnRounds(Algorithm):
    """A leader and its cohort; without methods of its own an algorithm is FedAvg.

    The shared vectors belong to the run: they outlive every leader. One with the name of a network, or `model` for all
    of them, is what is evaluated, sampled from and saved.

    Where `ask` gives something else than the shared vectors, these do not travel in every round. The workers that may
    lead read them every `standby` rounds, and with them the state of an optimiser that `merge` uses.

    Attributes:
        cohort: the numbers of the workers that take part in this round.
        swapped: a network that the members of a cohort pass on to each other every `swap_every` epochs, at random and
            with its optimiser's state. Each keeps its own until another one has fully arrived.
    """

    cohort: list[int]
    swapped: str = ""

    def start(self) -> Vectors:
        """The shared vectors before the first round, the same on every worker."""
        return {"model": self.model}

    def choose(self, live: list[int]) -> list[int]:
        """As the leader: the cohort, out of the workers that are here; by default as `fraction` and `sampling` ask."""
        return self._driver.sample(live)

    def ask(self, shared: Vectors) -> Vectors:
        """As the leader: what the cohort gets. The workers that may lead read all shared vectors."""
        return shared

    def answer(self, asked: Vectors) -> Vectors:
        """As a member of the cohort: train, and answer."""
        self.model = asked["model"]
        self.train()
        return {"model": self.model}

    def merge(self, shared: Vectors, answers: Received) -> Vectors:
        """As the leader: the next shared vectors. A round with too few answers is void, and is not merged."""
        return {"model": answers.mean("model")}

    def on_unmerged(self) -> None:
        """As a member: this worker's newest answer is not in the shared vectors; undo what `answer` did to the state.

        It was late or left out, or its round was void or lost with a leader. The call comes once, before the next
        `answer` and the next sync point.
        """


class OnEnd(Algorithm):
    """Workers that train alone and communicate once; by default, one-shot averaging.

    The last exchange has a deadline and a quorum (`deadline_s`, `quorum`). A worker's vectors stay readable for a day
    after it ends, so workers may end at any time.

    Attributes:
        mixes_generators: set it where `finish` calls `gan.mix`. A conditional generator then records the classes that
            it is trained on, so that each class is drawn from those that hold it.
    """

    mixes_generators: ClassVar[bool] = False

    def step(self) -> None:
        """One step of this worker; by default `train`."""
        self.train()

    def give(self) -> Vectors:
        """After the last step: the vectors for all others."""
        return {name: self.network(name) for name in self.networks}

    def finish(self, given: Received) -> None:
        """The end, with the vectors of all workers. The weights are the shares of the samples; `train` has data."""
        for name in self.networks:
            self.load(name, given.mean(name))
