"""The ledger: how much privacy budget all runs on this machine have spent on each image.

It belongs to the data, so it is stored outside the run folders. An image is identified by digests of its content, not
by its path.

    ACCOUNT.images   the digests of a dataset, as one run has divided it among its workers; never changed
    ACCOUNT.json     by worker, the mu^2 that it has spent on its share of these images; it only grows

A patient's spending is the sum over all accounts that contain one of the patient's images, and the budget applies to
the highest such sum. So adding images changes nothing for the existing ones. Gaussian releases compose in mu^2, even if
each is chosen adaptively (Smith and Thakurta, "Fully Adaptive Composition for Gaussian Differential Privacy", 2022).

Invariants: a charge is on the disk before `charge` returns, and none takes a patient beyond the budget.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import msgspec
import numpy as np

from degan.errors import UsageError
from degan.research.privacy.gaussian import epsilon_of, mu_of
from degan.utils.atomic import PRIVATE, temporary_path
from degan.utils.locks import acquire
from degan.utils.paths import expand
from degan.utils.service_terms import note_empty_budget

ENV_VARIABLE, DEFAULT_FOLDER = "DEGAN_LEDGER", "~/.local/state/degan/ledger"
LOCK_TIMEOUT_S = 120.0
# The shares of a run add up to its budget only within the rounding of their sum.
BUDGET_TOLERANCE = 1e-9
Spent = dict[str, Annotated[float, msgspec.Meta(ge=0)]]


class BudgetError(UsageError):
    """A release would exceed the site's budget, and was not made."""


def ledger_folder() -> Path:
    """The ledger's folder; not in the cache, which users delete. Raises UsageError: the home folder is not known."""
    return expand(os.environ.get(ENV_VARIABLE) or DEFAULT_FOLDER, ENV_VARIABLE)


class Ledger:
    """One worker's view of the ledger. Any number of processes and threads may share the folder.

    Args:
        digests: uint64 (images, kinds of digest), of the whole dataset that this worker has read.
        patients: int (images,), equal for the images of one patient.
        division: a key for how the images are divided among workers; "" if this worker has them all.
        worker: its number within `division`.
        budget, delta: the largest (epsilon, delta) that may be spent on any patient.

    Raises:
        UsageError: from each method, if the ledger cannot be read or written.
    """

    def __init__(
        self, digests: np.ndarray, patients: np.ndarray, division: str, worker: int, budget: float, delta: float
    ):
        self.folder = ledger_folder()
        self.budget, self._delta = budget, delta
        self._digests = digests
        self._patients = np.unique(patients, return_inverse=True)[1]
        self._content = np.unique(digests).astype("<u8").tobytes()
        self._account = hashlib.sha256(self._content + division.encode()).hexdigest()[:32]
        self._worker = str(worker if division else 0)
        # By account, whether each patient is in it.
        self._members: dict[str, np.ndarray] = {}

    def epsilon(self, more: float = 0.0) -> float:
        """The largest epsilon spent on any patient, after a further charge of `more` (in mu^2)."""
        with self._locked():
            return self._as_epsilon(self._max_spent(more)[0])

    def check(self, amount: float) -> None:
        """Raise BudgetError if charging this mu^2 would exceed the budget."""
        with self._locked():
            self._check_charge(amount, amount)

    def charge(self, amount: float, planned: float = 0.0) -> None:
        """Spend this mu^2 on each of this worker's images. Raises BudgetError.

        Args:
            planned: the mu^2 that the run still needs, including `amount`; for the error message.
        """
        with self._locked():
            spent = self._check_charge(amount, max(amount, planned))
            if not (images := self.folder / f"{self._account}.images").exists():
                _write_durably(images, self._content)
            _write_durably(self.folder / f"{self._account}.json", msgspec.json.encode(spent))

    def _check_charge(self, amount: float, planned: float) -> dict[str, float]:
        """This dataset's account after a charge. Raises BudgetError."""
        max_spent, spent = self._max_spent(amount)
        if max_spent > mu_of(self.budget, self._delta) ** 2 * (1 + BUDGET_TOLERANCE):
            before, needed = self._as_epsilon(self._max_spent(0.0)[0]), self._as_epsilon(self._max_spent(planned)[0])
            fix = "set the policy's budget to " if note_empty_budget() else "add --set privacy.budget="
            raise BudgetError(
                f"privacy.budget: {self.budget:g} is not enough: epsilon {before:.2f} has been spent on this data "
                f"(the ledger is {self.folder}), and this run would make it {needed:.2f}; if this site allows that, "
                f"{fix}{math.ceil(100 * needed - 1e-6) / 100:g}"
            )
        return spent

    def _max_spent(self, amount: float) -> tuple[float, dict[str, float]]:
        """The largest mu^2 of any patient, and this dataset's account, as they would be after charging `amount`."""
        totals = np.zeros(self._patients.max() + 1)
        own = {}
        for path in self.folder.glob("[0-9a-f]*.json"):
            spent = msgspec.json.decode(path.read_bytes(), type=Spent)
            if path.stem == self._account:
                own = spent
            else:
                totals += max(spent.values(), default=0.0) * self._members_of(path.stem)
        own = own | {self._worker: own.get(self._worker, 0.0) + amount}
        return float(totals.max()) + max(own.values()), own

    def _members_of(self, account: str) -> np.ndarray:
        if account not in self._members:
            known = np.frombuffer((self.folder / f"{account}.images").read_bytes(), "<u8")
            if not known.size:
                raise ValueError(f"{account}.images is empty")
            is_known = np.isin(self._digests, known).any(axis=1)
            self._members[account] = np.bincount(self._patients, is_known) > 0
        return self._members[account]

    def _as_epsilon(self, squared: float) -> float:
        return float(epsilon_of(math.sqrt(squared), self._delta))

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        try:
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock = acquire(self.folder / "lock", LOCK_TIMEOUT_S)
            if lock is None:
                raise TimeoutError(f"another process has held it for {LOCK_TIMEOUT_S:g} s")
            with lock:
                yield
        except (OSError, ValueError, msgspec.MsgspecError) as error:
            raise UsageError(
                f"the privacy ledger {self.folder} cannot be used ({error}), and nothing is released without it; "
                f"repair or restore it, or set {ENV_VARIABLE} to where it is"
            ) from None


def _write_durably(path: Path, content: bytes) -> None:
    """Write atomically, and so that a power failure afterwards loses nothing. Raises OSError."""
    temporary = temporary_path(path)
    try:
        with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, PRIVATE), "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    finally:
        temporary.unlink(missing_ok=True)
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(folder)
    finally:
        os.close(folder)
