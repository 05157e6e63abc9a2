"""The ledger: how much privacy budget all runs on this machine have spent on each patient.

It belongs to the data, so it is stored outside the run folders. An image is identified by digests of its decoded pixels
(`degan.data.fingerprints`), not by its path.

    ACCOUNT.images   the digests of a dataset, as one run has divided it among its workers; never changed
    ACCOUNT.json     by worker, the mu^2 that it has spent on its share of these images; it only grows.
                     The proof of each paid answer (`paid_answers`) is a further key, with 0
    NAME.links       pairs of digests that belong to one image or patient
    NAME.receipt     the mu^2 that one worker of one run has been charged, by which a resume recognises its ledger
    STUDY-SEAT.seen  the charges of all sites of a study; see `lost_charges`
    STUDY-SEAT.gaps  what a site's service knows to be missing from these
    NAME.settled     marks a run that has no charges besides those here; see `earlier_runs`
    noised/NAME      the steps that a worker has sent with gossip noise; see `degan.storage.runs.noised_steps`
    NAME.reserved    the mu^2 that a running worker still needs; void once its process no longer locks the file

A patient is a connected component of all links, so charges follow a patient whose images come and go. A patient's
spending is the sum over all accounts that contain one of the patient's digests, and the budget applies to the highest
such sum. So adding images changes nothing for the existing ones. Gaussian releases compose in mu^2, even if each is
chosen adaptively (Smith and Thakurta, "Fully Adaptive Composition for Gaussian Differential Privacy", 2022).

Invariants: a charge is on the disk before `charge` returns, and none takes a patient beyond the budget, or takes what
another running worker has reserved.
"""

import contextlib
import hashlib
import math
import os
import secrets
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Annotated

import msgspec
import numpy as np
from scipy.sparse import coo_matrix
from scipy.sparse.csgraph import connected_components

from degan.errors import UsageError
from degan.features.privacy.gaussian import epsilon_of, mu_of
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.locks import acquire, is_locked
from degan.utils.paths import LEDGER_VARIABLE, ledger_folder
from degan.utils.service_terms import note_empty_budget

LOCK_TIMEOUT_S = 120.0
# The shares of a run add up to its budget only within the rounding of their sum.
BUDGET_TOLERANCE = 1e-9
Amount = Annotated[float, msgspec.Meta(ge=0)]
Spent = dict[str, Amount]


class BudgetError(UsageError):
    """A release would exceed the site's budget, and was not made."""


class _Reservation(msgspec.Struct):
    account: str
    worker: str
    amount: Amount


def charged(receipt: str) -> float:
    """The total mu^2 of the charges with this receipt. Raises UsageError."""
    with locked(ledger_folder()) as folder:
        return _read_receipt(folder, receipt)


class Ledger:
    """One worker's view of the ledger. Any number of processes and threads may share the folder.

    Args:
        digests: uint64 (rows, digests), of the whole dataset that this worker has read.
        patients: int (rows,), equal for the rows of one patient.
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
        self._links = links_of(digests, patients)
        self._content = np.unique(digests).astype("<u8").tobytes()
        self._account = hashlib.sha256(self._content + self._links.tobytes() + division.encode()).hexdigest()[:32]
        self._worker = str(worker if division else 0)
        # The files from which `_members` was computed, and by account, whether each patient is in it.
        self._files: set[Path] | None = None
        self._members: dict[str, np.ndarray] = {}

        self._reservation = self.folder / f"{secrets.token_hex(16)}.reserved"
        self._reservation_lock: IO[str] | None = None
        self._reserved = 0.0

    def epsilon(self, more: float = 0.0) -> float:
        """The largest epsilon spent on any patient, after a further charge of `more` (in mu^2)."""
        return self._as_epsilon(self.spent(more))

    def spent(self, more: float = 0.0) -> float:
        """Like `epsilon`, in mu^2."""
        with locked(self.folder):
            return self._max_total(more)

    def budget_for(self, more: float) -> float:
        """The least budget, in hundredths, that allows a further charge of `more` (in mu^2)."""
        return _round_up(self.epsilon(more))

    def check(self, amount: float, lost: float = 0.0) -> None:
        """Raise BudgetError if `reserve` would, once the mu^2 `lost` is restored."""
        with locked(self.folder):
            self._check(lost + amount, lost + amount, lost)

    def is_available(self, amount: float) -> bool:
        """Whether the budget has room for this mu^2, if others give up their reservations."""
        with locked(self.folder):
            return self._fits(amount, with_reserved=False)

    def reserve(self, amount: float) -> None:
        """Keep this mu^2 from all others, until it is charged, `close` is called or the process ends.

        Raises:
            BudgetError: it exceeds what is neither spent nor reserved.
        """
        with locked(self.folder):
            self._check(amount, amount)
            self._set_reserved(amount)

    def try_reserve(self, amount: float) -> bool:
        """Like `reserve`, but returns whether it has succeeded."""
        with locked(self.folder):
            if fits := self._fits(amount):
                self._set_reserved(amount)
            return fits

    def close(self) -> None:
        """Give up the reservation."""
        if self._reservation_lock is not None:
            # Without its lock the file is void, and the next reader removes it.
            with contextlib.suppress(UsageError), locked(self.folder):
                self._reservation.unlink(missing_ok=True)
            self._reservation_lock.close()
            self._reservation_lock = None
            self._reserved = 0.0

    def charge(self, amount: float, planned: float = 0.0, receipt: str = "", proof: str = "") -> None:
        """Spend this mu^2 on each of this worker's patients. Raises BudgetError.

        Args:
            planned: the mu^2 that the run still needs, including `amount`. The rest is reserved if it is available.
            receipt: the name under which `charged` reports this charge.
            proof: recorded atomically with the charge; see `proofs`.
        """
        planned = max(amount, planned)
        with locked(self.folder):
            self._check(amount, planned)
            rest = planned - amount if self._fits(planned) else max(0.0, self._reserved - amount)
            self._add(amount, receipt, proof)
            if self._reservation_lock is not None:
                self._set_reserved(rest)

    def proofs(self) -> set[str]:
        """The proofs of all charges on any of this dataset's patients."""
        with locked(self.folder):
            accounts = self._accounts()
            members = self._members_of(list(accounts)) if accounts else {}
            return {key for account, spent in accounts.items() if members[account].any() for key in spent}

    def restore(self, amount: float, receipt: str) -> None:
        """Record mu^2 that has been spent under another ledger, also beyond the budget."""
        with locked(self.folder):
            self._add(amount, receipt)

    def complete_receipt(self, receipt: str, total: float) -> None:
        """Raise a receipt that a crash has left behind its charges, so that these do not count as lost."""
        with locked(self.folder):
            if _read_receipt(self.folder, receipt) < total * (1 - BUDGET_TOLERANCE):
                write_durably(self.folder / f"{receipt}.receipt", msgspec.json.encode(total))

    def _add(self, amount: float, receipt: str, proof: str = "") -> None:
        self._write_images()
        path = self.folder / f"{self._account}.json"
        spent = msgspec.json.decode(path.read_bytes(), type=Spent) if path.exists() else {}
        spent[self._worker] = spent.get(self._worker, 0.0) + amount
        if proof:
            spent[proof] = 0.0
        write_durably(path, msgspec.json.encode(spent))
        if receipt:
            total = _read_receipt(self.folder, receipt) + amount
            write_durably(self.folder / f"{receipt}.receipt", msgspec.json.encode(total))

    def _write_images(self) -> None:
        for suffix, content in (("links", self._links.tobytes()), ("images", self._content)):
            if not (path := self.folder / f"{self._account}.{suffix}").exists():
                write_durably(path, content)

    def _set_reserved(self, amount: float) -> None:
        self._write_images()
        file = self._reservation_lock = self._reservation_lock or acquire(self._reservation)
        assert file is not None, "the name is new, and others test its lock only under the ledger's"
        file.seek(0)
        file.write(msgspec.json.encode(_Reservation(self._account, self._worker, amount)).decode())
        file.truncate()
        os.fsync(file.fileno())
        self._reserved = amount

    def _fits(self, amount: float, with_reserved: bool = True) -> bool:
        return self._max_total(amount, with_reserved) <= mu_of(self.budget, self._delta) ** 2 * (1 + BUDGET_TOLERANCE)

    def _check(self, amount: float, planned: float, lost: float = 0.0) -> None:
        if self._fits(amount):
            return
        before, taken, needed = (
            self._as_epsilon(self._max_total(*case)) for case in ((lost, False), (lost, True), (planned, True))
        )
        running = f", running experiments have reserved up to {taken:.2f}" if taken > before else ""
        fix = "set the policy's budget to " if note_empty_budget() else "add --set privacy.budget="
        raise BudgetError(
            f"privacy.budget: {self.budget:g} is not enough: epsilon {before:.2f} has been spent on this data "
            f"(the ledger is {self.folder}){running}, and this run would make it {needed:.2f}; if this site allows "
            f"that, {fix}{_round_up(needed):g}"
        )

    def _max_total(self, amount: float, with_reserved: bool = False) -> float:
        """The largest mu^2 of any patient after charging `amount`, and perhaps all that others have reserved."""
        accounts = defaultdict(dict, self._accounts())
        for one in (_Reservation(self._account, self._worker, amount), *(self._others() if with_reserved else ())):
            accounts[one.account][one.worker] = accounts[one.account].get(one.worker, 0.0) + one.amount

        own = max(accounts.pop(self._account).values())
        if not accounts:
            return own
        members = self._members_of(list(accounts))
        return own + float(np.max(sum(max(one.values(), default=0.0) * members[key] for key, one in accounts.items())))

    def _accounts(self) -> dict[str, Spent]:
        paths = self.folder.glob("[0-9a-f]*.json")
        return {path.stem: msgspec.json.decode(path.read_bytes(), type=Spent) for path in paths}

    def _others(self) -> Iterator[_Reservation]:
        """Yield the reservations of other running workers, and remove those of ended ones."""
        for path in set(self.folder.glob("*.reserved")) - {self._reservation}:
            if is_locked(path):
                yield msgspec.json.decode(path.read_bytes(), type=_Reservation)
            else:
                path.unlink(missing_ok=True)

    def _members_of(self, accounts: list[str]) -> dict[str, np.ndarray]:
        """By account, whether each of this dataset's patients is in it."""
        # A run that has spent nothing, and runs no more, has no say in who is one patient.
        idle = {path.stem for path in self.folder.glob("*.images")}.difference(accounts)
        links = [path for path in self.folder.glob("[0-9a-f]*.links") if path.stem not in idle]
        images = {account: self.folder / f"{account}.images" for account in accounts}
        if (files := {*links, *images.values()}) == self._files:
            return self._members

        pairs = np.concatenate([self._links, *(read_digests(path).reshape(-1, 2) for path in links)])
        digests, nodes = np.unique(pairs.ravel(), return_inverse=True)
        graph = coo_matrix((np.ones(len(pairs), bool), nodes.reshape(-1, 2).T), shape=(len(digests),) * 2)
        patient_of = connected_components(graph, directed=False)[1]
        own = np.unique(patient_of[nodes[: self._links.size]])
        self._members = {
            account: np.isin(own, patient_of[np.isin(digests, read_digests(path))]) for account, path in images.items()
        }
        self._files = files
        return self._members

    def _as_epsilon(self, squared: float) -> float:
        return float(epsilon_of(math.sqrt(squared), self._delta))


def _round_up(epsilon: float) -> float:
    return math.ceil(100 * epsilon - 1e-6) / 100


def links_of(digests: np.ndarray, groups: np.ndarray) -> np.ndarray:
    """Pair each digest with the smallest of its row's group: sorted little-endian uint64 (pairs, 2)."""
    groups = np.repeat(groups, digests.shape[1])
    digests = digests.ravel()
    order = np.argsort(digests)
    digests = digests[order].astype("<u8")
    _, first, group = np.unique(groups[order], return_index=True, return_inverse=True)
    return np.unique(np.stack([digests, digests[first][group]], axis=1), axis=0)


def _read_receipt(folder: Path, receipt: str) -> float:
    path = folder / f"{receipt}.receipt"
    return float(msgspec.json.decode(path.read_bytes(), type=Amount)) if path.exists() else 0.0


def read_digests(path: Path) -> np.ndarray:
    digests = np.frombuffer(path.read_bytes(), "<u8")
    if not digests.size:
        raise ValueError(f"{path.name} is empty")
    return digests


@contextlib.contextmanager
def locked(folder: Path) -> Iterator[Path]:
    """A context that holds the ledger's lock, and turns errors of its files into UsageError."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = acquire(folder / "lock", LOCK_TIMEOUT_S)
        if lock is None:
            raise TimeoutError(f"another process has held it for {LOCK_TIMEOUT_S:g} s")
        with lock:
            yield folder
    except (OSError, ValueError, msgspec.MsgspecError) as error:
        raise UsageError(
            f"the privacy ledger {folder} cannot be used ({error}), and nothing is released without it; "
            f"repair or restore it, or set {LEDGER_VARIABLE} to where it is"
        ) from None


def write_durably(path: Path, content: bytes) -> None:
    """Write atomically, and so that a power failure afterwards loses nothing. Raises OSError."""
    write_atomically(path, content, mode=PRIVATE, is_durable=True)
