"""The options and events of one run, drawn from a seed.

To add an option: give `Draw` a field and draw it in `draw_of`, pass it to the product in `callers.py`, and, only if it
may change a result, describe its effect in `reference.py`. Each choice has its own random stream, so a new option
leaves the other options of every seed as they are.
"""

import copy
import random
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from peers.codecs.compact import Compact
from peers.codecs.registry import build

# The route, and what is exchanged: `values` by `Averaging`, and the others by an exchange. Seeds take them in turn.
KINDS = (
    ("all_reduce", "values"),
    ("all_reduce", "parameters"),
    ("all_reduce", "gradients"),
    ("direct", "parameters"),
    ("direct", "gradients"),
    ("all_reduce", "values"),
    ("direct", "values"),
)
DENSE_CODECS = ("float16", "bfloat16", "int8", "int8_zstd")


class Tensor(NamedTuple):
    size: int
    dtype: str = "float32"
    is_buffer: bool = False


class Death(NamedTuple):
    """From round `round` on, the worker survives `writes` writes to its node, and at most two rounds.

    With `writes` None it says goodbye after these two rounds.
    """

    worker: int
    round: int
    writes: int | None
    rejoins: bool


class Session(NamedTuple):
    """From a common start to a checkpoint, or to the end. Its rounds are counted from its start.

    Attributes:
        rounds: the least number of rounds; a join takes as many as it needs.
        poisoned: the round and the workers whose update is not finite.
    """

    rounds: int
    death: Death | None
    poisoned: tuple[int, tuple[int, ...]]


@dataclass(frozen=True)
class Draw:
    """The fields that are not described are the product's options.

    Attributes:
        has_module: whether `Averaging` gets a torch module, instead of an array.
        carries: whether it gets a `carry`.
        is_repaired: whether the caller replaces non-finite weights before its next update.
        ends_in_sync: whether the last round is a sync point.
        completes: whether the caller calls `complete` before a checkpoint.
        averages_buffers: whether the caller averages a small vector after each round, as for an evaluation.
        is_large: whether the thresholds for large vectors are lowered, so that this one exceeds them.
        has_chunks: whether a part of a direct exchange takes several chunks of its codec.
    """

    seed: int
    route: str
    exchange: str
    workers: int
    parts: int
    slack: int
    codec: str
    reduce: str
    byzantine: int
    own: str
    weights: tuple[float, ...] | None
    shares: tuple[float, ...]
    tensors: tuple[Tensor, ...]
    has_module: bool
    carries: bool
    is_repaired: bool
    ends_in_sync: bool
    completes: bool
    averages_buffers: bool
    replay_rounds: int | None
    is_large: bool
    has_chunks: bool
    sessions: tuple[Session, ...]

    def __deepcopy__(self, memo):
        return self

    @property
    def size(self):
        return sum(tensor.size for tensor in self.tensors)

    def spans(self):
        """The slice of each tensor, and the tensor."""
        stops = np.cumsum([tensor.size for tensor in self.tensors]).tolist()
        return [(slice(stop - tensor.size, stop), tensor) for stop, tensor in zip(stops, self.tensors, strict=True)]

    def build_codec(self):
        if self.codec == "raw":
            codec = Compact([(tensor.size, tensor.dtype) for tensor in self.tensors])
        else:
            codec = copy.copy(build(self.codec, fraction=0.3))
        if self.has_chunks:
            codec.chunk_values = self.size // (2 * self.parts) - 1
        return codec

    def noise(self, *key):
        return np.random.default_rng([self.seed, *key]).standard_normal(self.size, np.float32)

    def initial(self, worker):
        """Only `Averaging` lets the workers begin with different values."""
        return self.noise(0, worker if self.exchange == "values" else 0)

    def update(self, worker, round):
        """A gradient, or a change of the weights. Its scale differs between workers."""
        return self.noise(round, worker) * np.float32(0.1 * (1 + worker))

    def buffers(self, worker, round):
        return np.array([round, 3**worker], np.float32)

    def is_remote(self, worker, round):
        """Whether an exchange gets a vector on a device: never, always, or in some rounds."""
        return (False, True, round % 3 > 0)[(self.seed // len(KINDS) + worker) % 3]

    def is_in_place(self, worker, round):
        """Whether the caller updates the very array that it has got, instead of making a new one."""
        return random.Random(f"{self.seed} {worker} {round}").random() < 0.75


def draw_of(seed):
    def pick(name, *choices):
        return random.Random(f"{seed} {name}").choice(choices)

    # Any 84 consecutive seeds have each kind with each slack, with exact and lossy codecs, and with repeats.
    turn, kind = divmod(seed, len(KINDS))
    route, exchange = KINDS[kind]
    is_reduced, is_averaging, is_gradient = route == "all_reduce", exchange == "values", exchange == "gradients"
    workers = pick("workers", 2, 2, 3, 3, 3, 3, 3, 4)
    parts = 1 if is_averaging else pick("parts", 1, 1, 2, 3)
    slack = ((0, 1, 0, 2) if is_averaging else (0, 1, 2, pick("slack", 1, 2, 3)))[turn % 4]
    codec = pick("lossy", *DENSE_CODECS, *(() if is_averaging else ("topk", "sign")))
    codec = codec if turn % 3 else "raw"

    own = pick("own", "immediate", "immediate", "delayed", "lookahead") if is_gradient else "immediate"
    rules = ["mean"] * 3 + ["sum"] * is_gradient
    if own != "immediate" if is_gradient else is_reduced or not is_averaging:
        rules += ["median", "trimmed_mean"]
    reduce = pick("reduce", *rules)
    weights = tuple(pick(f"weight {worker}", 0.5, 1.0, 3.0, 70.0) for worker in range(workers))
    shares = tuple(pick(f"share {worker}", 0.0, 0.3, 1.0, 2.0) for worker in range(workers))
    has_weights = is_reduced and not is_gradient and reduce == "mean" and pick("weighted", True, True, False)

    has_module = is_averaging and pick("container", False, False, True)
    # An all-reduce gives each worker a chunk only if these are large enough.
    size = (
        pick("size", 23, 1100 * workers * parts + 1, 1100 * workers * parts + 1)
        if is_reduced
        else pick("size", 23, 1301)
    )
    tensors = (Tensor(size),)
    if has_module or (is_reduced and exchange == "parameters" and pick("has tensors", True, False)):
        dtype = pick("dtype", "float32", "bfloat16", "float16")
        tensors = Tensor(size, dtype), Tensor(70, pick("norm", dtype, "float32")), Tensor(9, "float32", True)

    sessions = _sessions(pick, workers, parts, slack, repeats=seed % 11 == 0)
    if is_averaging and any(one.death and one.death.rejoins for one in sessions):
        # A helper refuses to give NaN to a joiner, which the simulator checks.
        sessions = tuple(Session(one.rounds, one.death, (0, ())) for one in sessions)

    return Draw(
        seed=seed,
        route=route,
        exchange=exchange,
        workers=workers,
        parts=parts,
        slack=slack,
        codec=codec,
        reduce=reduce,
        byzantine=pick("byzantine", 0, 1, 1) if workers > 2 else 0,
        own=own,
        weights=weights if has_weights else None,
        shares=shares if is_reduced and pick("has shares", True, False) else (1.0,) * workers,
        tensors=tensors,
        has_module=has_module,
        carries=is_averaging and pick("carries", True, False),
        is_repaired=pick("repaired", True, False) or (is_averaging and not is_reduced),
        ends_in_sync=not is_averaging and pick("ends in sync", True, False),
        completes=pick("completes", True, False, False),
        averages_buffers=not is_averaging and pick("averages", True, False, False, False),
        replay_rounds=pick("replay", None, 0, 1),
        is_large=pick("large", True, False, False),
        has_chunks=not is_reduced and not is_averaging and seed % 5 > 1,
        sessions=sessions,
    )


def _sessions(pick, workers, parts, slack, repeats):
    """A run that repeats has a second resume, and a death in each session."""
    count = pick("sessions", 1, 2, 2)
    faulty = pick("faulty", *range(count), *range(count), *range(count), None)
    count = 3 if repeats else count
    sessions = []
    for number in range(count):
        rounds, death = slack + parts + pick(f"rounds {number}", 1, 2), None
        if repeats or number == faulty:
            # A checkpoint needs all workers. The rounds that it had in flight are over before a death.
            rejoins = number < count - 1 or pick("rejoins", True, True, False)
            round = pick("death", 1, 2) + (slack + 1 if number else 1)
            death = Death(pick("victim", *range(workers)), round, pick("writes", *range(8), 99, None, None), rejoins)
            rounds = round + slack + 2
        some = (pick(f"poisoned {number}", *range(workers)),)
        poisoned = pick(f"poison {number}", (), some, some, tuple(range(workers)))
        sessions.append(Session(rounds, death, (pick(f"poison round {number}", *range(1, rounds + 1)), poisoned)))
    return tuple(sessions)
