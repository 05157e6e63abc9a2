"""A round's cohort and the weight of each answer: pure functions, and `CohortPolicy`, which supplies their inputs.

How balanced sampling works: for each class, the leader counts the samples that all cohorts so far have held. The
leader fills a cohort one worker at a time: it picks the class that has been seen least, and adds the next worker that
holds this class, round robin. So classes that few workers hold are trained on as often as the others.

Invariants: no function here reads a clock, or a random generator that is kept between calls. `uniform` depends
on (seed, round) only, `balanced` on its state only. This state is a few integers. A leader announces them with each
round, so that its successor continues where the leader stopped. The order of `live`, of `answered` and of a mapping has
no effect.

Source: `uniform` and size weights, McMahan et al., "Communication-Efficient Learning of Deep Networks from
Decentralized Data", 2017, algorithm 1. `balanced` and KL weights, Guerraoui, Guirguis, Kermarrec, Le Merrer,
"FeGAN: Scaling Distributed GANs", Middleware 2020, its balanced sampling and its KL weighting, with the released
code (github.com/LPD-EPFL/FeGAN, dist-lsgan.py: init_groups, run, average_models); departures are named below.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np

from degan.core.runtime.rounds.link import Link
from degan.core.runtime.rounds.peer_fields import valid_peer_info
from degan.core.runtime.rounds.recovery import FETCH_ERRORS
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import as_round_settings
from degan.settings.schema.modes.optional import optional_settings
from degan.utils.seeds import spawn_seed
from peers.membership.start import Start

Weighting = Literal["uniform", "size", "kl"]
Scheme = Literal["exp", "linear", "dirac"]
Sign = Literal["divergent_less", "as_released"]

_SEED_SALT = 0xC040  # keeps this stream of random numbers apart from others drawn from the same seed


@dataclass(frozen=True)
class BalancedState:
    """The state of balanced sampling between rounds; plain integers, so that it fits a message or a checkpoint.

    Attributes:
        counts: for each class, the samples of it that all cohorts so far have held, >= 0.
        turns: for each class, the worker that was last added for this class, -1 for none.
    """

    counts: tuple[int, ...]
    turns: tuple[int, ...]

    @classmethod
    def fresh(cls, classes: int) -> BalancedState:
        """The state before the first round."""
        return cls((0,) * classes, (-1,) * classes)

    def to_plain(self) -> dict[str, list[int]]:
        """The state as lists of integers, for MessagePack or JSON."""
        return {"counts": list(self.counts), "turns": list(self.turns)}

    @classmethod
    def from_plain(cls, plain: object) -> BalancedState:
        """The inverse of `to_plain`.

        Raises:
            ValueError: the value is not of that form.
        """
        if not isinstance(plain, dict) or plain.keys() != {"counts", "turns"}:
            raise ValueError("the state of balanced sampling is a mapping of counts and turns")
        for key, minimum in (("counts", 0), ("turns", -1)):
            values = plain[key]
            if not isinstance(values, list | tuple):
                raise ValueError(f"the {key} of balanced sampling are a list, got {type(values).__name__}")
            if any(type(value) is not int or not minimum <= value < 2**63 for value in values):
                raise ValueError(f"the {key} of balanced sampling must be integers of at least {minimum}")
        if not plain["counts"] or len(plain["counts"]) != len(plain["turns"]):
            raise ValueError(
                f"balanced sampling needs one count and one turn per class, got {len(plain['counts'])} and "
                f"{len(plain['turns'])}"
            )
        return cls(tuple(plain["counts"]), tuple(plain["turns"]))


def cohort_size(fraction: float, live: int) -> int:
    """How many workers a round has: `fraction` of the live ones, at least 1.

    A half is rounded to the even number (Python's `round`): 0.5 x 5 workers are 2, 0.5 x 7 are 4.
    """
    return max(1, round(fraction * live))


def quorum(share: float, asked: int) -> int:
    """How many answers a round needs: the fraction `share` of the workers that were asked, rounded up.

    Rounding alone can put a product of floats above its exact integer value. So 0.28 x 25 workers are 7, not 8.
    """
    return math.ceil(round(share * asked, 6))


def uniform(live: Sequence[int], size: int, seed: int, round: int) -> list[int]:
    """Choose `size` of the live workers uniformly at random; returns them in worker order.

    Args:
        live: worker numbers, each once, in any order.
        size: how many, 1 to `len(live)`.
        seed: the experiment's seed, >= 0.
        round: the round's number, >= 0.

    Raises:
        ValueError: a worker is listed twice, or `size` does not fit.
    """
    workers = _sort_workers(live, size)
    if size == len(workers):
        return workers
    random = np.random.default_rng(np.random.SeedSequence([seed, round, _SEED_SALT]))
    return sorted(workers[index] for index in random.choice(len(workers), size=size, replace=False))


def balanced(
    live: Sequence[int], size: int, histograms: Mapping[int, np.ndarray], state: BalancedState
) -> tuple[list[int], BalancedState]:
    """Choose `size` of the live workers so that all classes are seen about equally often.

    Until the cohort is full: take the class with the smallest count that a worker outside the cohort holds, add the
    holder that follows the class' turn in worker order, and add its whole histogram to the counts. Of classes with
    equal counts the lowest goes first, as in the released code. The histogram of the added worker then breaks the
    tie. Nothing is random, so there is no seed and no round.

    Workers without a sample of any class are added only when no other worker is left, the lowest first.

    Departure from the released code: a class that no worker outside the cohort holds is skipped. In the released code
    such a class ends the cohort early, and hangs the server if no worker at all holds the class.

    Args:
        live: worker numbers, each once, in any order.
        size: how many, 1 to `len(live)`.
        histograms: the sample count of each class, for (at least) each live worker; integers `(classes,)`, >= 0.
        state: the state after the previous round; `BalancedState.fresh(classes)` before the first round.

    Returns:
        The cohort in worker order, and the state for the next round.

    Raises:
        ValueError: a worker is listed twice, `size` does not fit, a histogram is missing or of another length.
    """
    workers = _sort_workers(live, size)
    rows = _stack_histograms(workers, histograms)
    if rows.shape[1] != len(state.counts) or rows.shape[1] != len(state.turns):
        raise ValueError(f"balanced sampling has seen {len(state.counts)} classes, the histograms have {rows.shape[1]}")
    counts, turns = list(state.counts), list(state.turns)
    outside = np.ones(len(workers), dtype=bool)
    while np.count_nonzero(~outside) < size:
        holds = (rows > 0) & outside[:, None]  # (workers, classes)
        classes = np.flatnonzero(holds.any(axis=0))
        if len(classes):
            label = min(classes.tolist(), key=counts.__getitem__)  # the first of equal classes
            index = _next_holder(workers, holds[:, label], turns[label])
            turns[label] = workers[index]
        else:
            index = int(np.flatnonzero(outside)[0])
        outside[index] = False
        counts = [count + added for count, added in zip(counts, rows[index].tolist(), strict=True)]
    cohort = [worker for worker, is_outside in zip(workers, outside, strict=True) if not is_outside]
    return cohort, BalancedState(tuple(counts), tuple(turns))


def _next_holder(workers: list[int], holds: np.ndarray, turn: int) -> int:
    """The position in `workers` of the first holder after worker `turn`, cyclically; `holds` is bool `(workers,)`."""
    holders = np.flatnonzero(holds).tolist()
    return next((index for index in holders if workers[index] > turn), holders[0])


def weights(
    weighting: Weighting,
    scheme: Scheme,
    sign: Sign,
    answered: Sequence[int],
    sizes: Mapping[int, int],
    histograms: Mapping[int, np.ndarray] | None,
) -> dict[int, float]:
    """The weight of each answer in the mean; each weight is at least 0, their sum is 1.

    `uniform` and `size` read only the workers that answered. With `kl` worker j's score is
    KL(histogram_j || global histogram) x size_j / total size, where both histograms are normalised and the size is the
    sum of the histogram. "Global" and "total" are over all workers in `histograms`, with or without an answer. The
    released code takes them over the whole training set, as constants, so that a score does not depend on which
    workers answer. The histograms of all workers that ever sent one are a leader's closest approximation of this.

    The weight, before all are divided by their sum:

    | scheme | divergent_less | as_released |
    | --- | --- | --- |
    | exp | exp(-score) | exp(+score) |
    | linear | size / (1 + KL) | score |
    | dirac | as exp; then weights under half of the uniform share become 0 | the same, with exp(+score) |

    As released, a more divergent worker weighs more. The released weights of `linear` are the scores themselves.
    Departure: the released dirac thresholds normalised scores at 0.5, which leaves one or two workers, or none and
    then 0/0. Half of the uniform share always leaves the heaviest. If all weights would be 0 (no worker has samples;
    `linear` as released when no worker diverges) they are uniform.

    The largest possible effect: the global histogram includes worker j's, so KL is at most log(total size / size_j) and
    a score at most max of x log(1/x) = 1/e. Weights by `exp` therefore differ by at most a factor e^(1/e) = 1.44, and
    no such weight is ever under half of the uniform share: `dirac` gives what `exp` gives. Sizes count in `linear`.

    Args:
        answered: worker numbers, each once, in any order; at least one.
        sizes: for `size`, the sample count of (at least) each worker that answered, >= 0.
        histograms: for `kl`, the sample count of each class for every known worker, integers `(classes,)`, >= 0.

    Returns:
        The weight of each worker that answered, in worker order.

    Raises:
        ValueError: no worker answered, or a histogram is missing.
    """
    if not len(answered):
        raise ValueError("nobody answered, so there is nothing to weigh")
    workers = _sort_workers(answered, 1)
    if weighting == "uniform":
        raw = np.ones(len(workers))
    elif weighting == "size":
        raw = np.array([sizes[worker] for worker in workers], dtype=np.float64)
    else:
        if not histograms:
            raise ValueError("weighting kl needs the workers' label histograms (share_histograms: true)")
        raw = _divergence_weights(scheme, sign, workers, histograms)
    if raw.sum() == 0:
        raw = np.ones(len(workers))
    return dict(zip(workers, (raw / raw.sum()).tolist(), strict=True))


def _divergence_weights(
    scheme: Scheme, sign: Sign, workers: list[int], histograms: Mapping[int, np.ndarray]
) -> np.ndarray:
    """Weights before they are divided by their sum: float64 `(workers,)`."""
    global_histogram = _stack_histograms(sorted(histograms), histograms).sum(axis=0)
    rows = _stack_histograms(workers, histograms)
    sizes = rows.sum(axis=1)
    total = max(int(global_histogram.sum()), 1)
    per_row = np.maximum(sizes, 1).astype(np.float64)[:, None]  # a worker without samples has a share of 0 in all
    shares = rows / per_row  # (workers, classes)
    # A class of one worker is in the global histogram. Only 0 log 0 = 0 needs care; a ratio of 1 gives it.
    # The product comes before the quotient, so the ratio of equal shares is exactly 1.
    ratio = np.divide(rows * float(total), per_row * global_histogram, out=np.ones_like(shares), where=rows > 0)
    divergence = np.maximum((shares * np.log(ratio)).sum(axis=1), 0.0)  # rounding can make a zero negative
    score: np.ndarray = divergence * (sizes / total)
    if scheme == "linear":
        return score if sign == "as_released" else sizes / (1.0 + divergence)
    exponent = score if sign == "as_released" else -score
    raw: np.ndarray = np.exp(exponent - exponent.max())
    if scheme == "dirac":
        raw = zero_small_weights(raw)
    return raw


def zero_small_weights(raw: np.ndarray) -> np.ndarray:
    """Set weights under half of the uniform share to 0; the largest weight always stays.

    Args:
        raw: float64 `(k,)`, >= 0, with a positive sum that need not be 1.
    """
    return np.where(raw < 0.5 * raw.sum() / len(raw), 0.0, raw)


def _sort_workers(workers: Sequence[int], size: int) -> list[int]:
    """Sort the workers, after checking that each is listed once and that there are enough for `size`."""
    if len(set(workers)) != len(workers):
        raise ValueError(f"a worker is listed twice: {sorted(workers)}")
    if not 1 <= size <= len(workers):
        raise ValueError(f"cannot choose a cohort of {size} out of {len(workers)} workers")
    return sorted(int(worker) for worker in workers)


def _stack_histograms(workers: Sequence[int], histograms: Mapping[int, np.ndarray]) -> np.ndarray:
    """The workers' histograms, int64 `(workers, classes)`."""
    rows: list[np.ndarray] = []
    for worker in workers:
        if worker not in histograms:
            raise ValueError(f"no label histogram of worker {worker} is known")
        row = np.asarray(histograms[worker])
        if row.ndim != 1 or row.dtype.kind not in "iu" or (row < 0).any() or (rows and len(row) != len(rows[0])):
            raise ValueError(
                f"the label histogram of worker {worker} is not a list of counts of the same length as the others'"
            )
        rows.append(row.astype(np.int64))
    return np.stack(rows)


class CohortPolicy:
    """Chooses a leader's cohorts and the weights of the answers. No I/O.

    Args:
        peer_infos: metadata about each worker: `samples`, and `histogram` if it is shared.

    Attributes:
        sampled: the state of balanced sampling, which the next leader inherits.
        has_all: whether every cohort contains all live workers.
        asks_only_one: whether a cohort has one worker even without faults.
    """

    def __init__(self, settings: Experiment, peer_infos: dict[int, dict[str, Any]]):
        self._settings = settings
        self._mode = as_round_settings(settings.mode)
        self._peer_infos = peer_infos
        self.sampled: BalancedState | None = None
        self.has_all = self._mode.cohort is None and self._mode.fraction == 1
        trainers = settings.workers if self._mode.leader_trains else settings.workers - 1
        self.asks_only_one = (self._mode.cohort or cohort_size(self._mode.fraction, max(1, trainers))) == 1

    def to_plain(self) -> dict[str, Any] | None:
        """The state of balanced sampling, for an announcement or a checkpoint."""
        return self.sampled.to_plain() if self.sampled else None

    def load_plain(self, plain: Any) -> None:
        """The inverse of `to_plain`. Raises ValueError."""
        self.sampled = BalancedState.from_plain(plain)

    def peer_info(self, worker: int) -> dict[str, Any]:
        return self._peer_infos.get(worker, {})

    def sample(self, live: list[int], step: int) -> list[int]:
        target = self._mode.cohort or cohort_size(self._mode.fraction, max(1, len(live)))
        size = min(target, len(live))
        if self._mode.sampling == "uniform":
            return uniform(live, size, spawn_seed(self._settings.seed, "cohorts"), step)
        histograms = self._histograms(live)
        classes = max(row.size for row in histograms.values())
        if self.sampled is None or len(self.sampled.counts) != classes:
            self.sampled = BalancedState.fresh(classes)
        cohort, self.sampled = balanced(live, size, histograms, self.sampled)
        return cohort

    def weights(self, workers: list[int], work: Mapping[int, int] | None = None) -> dict[int, float]:
        """The weight of each answer, by worker; `work` is None until the answers have arrived."""
        mode = self._mode
        if mode.weighting == "work":
            return weights("size", mode.scheme, mode.sign, workers, work or dict.fromkeys(workers, 1), None)
        sizes = {worker: int(self.peer_info(worker).get("samples", 0)) for worker in workers}
        histograms = self._histograms(sorted(self._peer_infos)) if mode.weighting == "kl" else None
        by_worker = weights(mode.weighting, mode.scheme, mode.sign, workers, sizes, histograms)
        return {worker: by_worker[worker] for worker in workers}

    def _histograms(self, workers: list[int]) -> dict[int, np.ndarray]:
        """The samples of each class that each worker holds; zeros for a worker whose histogram cannot be read."""
        rows = {worker: np.array(self.peer_info(worker).get("histogram", []), dtype=np.int64) for worker in workers}
        classes = max([1, *(row.size for row in rows.values())])
        return {worker: row if row.size == classes else np.zeros(classes, np.int64) for worker, row in rows.items()}

    def swaps_after(self, step: int, members: int) -> bool:
        """Whether the members swap networks after a round: every `swap_every` epochs of the mean shard."""
        every = optional_settings(self._mode).swap_every
        every = 1.0 if every is None else every
        samples = [peer_info["samples"] for peer_info in self._peer_infos.values() if "samples" in peer_info]
        if not every or members < 2 or not samples:
            return False
        step_samples = self._settings.data.batch_size * self._settings.batches_a_step
        epoch = sum(samples) / len(samples) / (step_samples * self._mode.local_steps)
        return step % max(1, round(every * epoch)) == 0


class Cohort(CohortPolicy):
    """A `CohortPolicy` that fetches the other workers' metadata.

    Args:
        peer_info: metadata about this worker: `samples`, and `histogram` if it is shared.
    """

    def __init__(self, link: Link, peer_info: dict[str, Any]):
        super().__init__(link.settings, {link.me: peer_info})
        self._rendezvous, self._roster, self._log = link.rendezvous, link.rounds.roster, link.log
        # The incarnation of each worker that has sent its peer info.
        self._senders: dict[int, str] = {}

    def note(self, start: Start) -> None:
        for peer, peer_info in start.peer_infos.items():
            self._peer_infos[peer] = valid_peer_info(peer_info)
            self._senders[peer] = start.incarnations.get(peer, "")

    def peer_info(self, worker: int) -> dict[str, Any]:
        """The peer info of a worker; requested again for a new incarnation."""
        incarnation = self._roster.incarnations().get(worker)
        if incarnation is not None and incarnation != self._senders.get(worker):
            try:
                self._peer_infos[worker] = valid_peer_info(self._rendezvous.peer_info(worker, incarnation))
                self._senders[worker] = incarnation
            except FETCH_ERRORS as error:
                self._log(f"{error}")
        return super().peer_info(worker)
