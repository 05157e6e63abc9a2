"""`degan.algorithms.OnRounds` under a secure sum: what `merge` gets, and the algorithms that are refused."""

from collections.abc import Callable, Iterable, Mapping
from typing import NoReturn

import numpy as np

from degan.algorithms import Algorithm, OnRounds, Received, Vectors
from degan.errors import UsageError
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import as_round_settings
from degan.training.optim import names
from degan.utils.integer_vectors import unpack_integers


class MeansOnly(Received):
    """The answers of a round, of which only the weighted means exist.

    Args:
        kinds: the type of each vector, by name.
        mean: returns the mean of a vector, as a new array of this type.
    """

    def __init__(
        self,
        settings: Experiment,
        weights: Mapping[int, float],
        kinds: Mapping[str, np.dtype],
        mean: Callable[[str, type], np.ndarray],
    ):
        super().__init__(weights, dict.fromkeys(weights, 0), self._refuse, self._refuse)
        self._algorithm, self._dtypes, self._mean_as = settings.mode.algorithm, kinds, mean
        self._is_uniform = as_round_settings(settings.mode).weighting == "uniform"

    @classmethod
    def alone(cls, settings: Experiment, answer: Vectors) -> MeansOnly:
        """The answers of a rehearsal, which has one worker."""
        copies = {name: vector.copy() for name, vector in unpack_integers(answer).items()}
        dtypes = {name: vector.dtype for name, vector in copies.items()}
        return cls(settings, {0: 1.0}, dtypes, lambda name, dtype: copies[name].astype(dtype))

    def _refuse(self, _: object) -> NoReturn:
        raise UsageError(
            f"{self._algorithm}.merge reads single answers, which privacy.secure_sum hides; use only "
            "answers.mean(name), or with mode.weighting: uniform answers.sum(name)"
        )

    def mean(self, name: str) -> np.ndarray:
        return self._mean_as(name, np.float32)

    def sum(self, name: str, workers: Iterable[int] | None = None) -> np.ndarray:
        if not self._is_uniform or (workers is not None and sorted(workers) != list(self.weights)):
            self._refuse(name)
        total: np.ndarray = self._mean_as(name, np.float64) * len(self.weights)
        return np.asarray(total, np.float32) if self._dtypes[name].kind == "f" else np.asarray(np.rint(total), np.int64)

    def __contains__(self, worker: object) -> bool:
        return worker in self.weights

    def keep(self) -> None:
        means = {name: self._mean_as(name, np.float64) for name in self._dtypes}
        self._mean_as = lambda name, dtype: means[name].astype(dtype)


def check(algorithm: Algorithm, learner: Mapping[str, int], shared: Mapping[str, int], posts_moments: bool) -> None:
    """Refuse an algorithm that would send one site's values outside the sum.

    Args:
        learner, shared: the sizes of the learner's vectors, and of the shared ones.
        posts_moments: whether a leader sends its optimiser state to its successor.

    Raises:
        UsageError: names the method or the network.
    """
    assert isinstance(algorithm, OnRounds), "the settings have refused all other modes"
    name, but = type(algorithm).__name__, "cannot be used with privacy.secure_sum, because"
    if type(algorithm).choose is not OnRounds.choose:
        raise UsageError(f"{name}.choose {but} the sums of two cohorts reveal single sites; remove the method")
    if algorithm.swapped:
        raise UsageError(f"{name}.swapped {but} a site's network would be sent unmasked; remove it")
    if posts_moments:
        raise UsageError(
            f"{name}.merge takes steps of the optimiser, which {but} a leader passes its optimiser's state on; keep "
            "the state of the outer step in shared vectors, as degan/library/fedadam.py does"
        )

    trained = names.model_vectors(learner)
    if shared.get(names.MODEL) != names.size_of(learner, trained):
        for network in dict.fromkeys(names.network_of(one) for one in trained if learner[one]):
            if network not in shared:
                raise UsageError(
                    f"{name}.start does not share the {network}, which {but} the final model would reveal one site's "
                    f"{network}; share it, or name it in keep_local"
                )
