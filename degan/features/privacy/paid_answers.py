"""The answers that one worker of one run has paid for, with their questions: `answers/RUN` in the ledger's folder.

Sending the same bits again reveals nothing new, so a repeated stage is free. An answer is written first, and its digest
then enters the ledger in one write with its charge. Whenever a crash comes, an answer is therefore either paid and
kept, or was never sent and is ignored.
"""

import hashlib
import io
import secrets
from typing import Any, NamedTuple

import numpy as np

from degan.features.privacy.ledger import Ledger, locked, write_durably
from degan.features.privacy.recipe import State

VALUES = "(values)"


class PaidAnswer(NamedTuple):
    """The noised sums of a stage, and the state that they were computed from."""

    values: np.ndarray
    question: State


class PaidAnswers:
    """The answers by stage and `sharing`, which names the noise of the other sites; "" if this site adds all noise.

    Attributes:
        paid: the stage and the sharing of each answer.

    Raises:
        UsageError: from each method, if the ledger cannot be read or written.
    """

    def __init__(self, ledger: Ledger, run: str):
        self._ledger = ledger
        self._folder = ledger.folder / "answers" / run
        proofs = ledger.proofs()
        with locked(ledger.folder):
            names = [path.stem for path in self._folder.glob("[0-9]*.npz") if _proof(path.read_bytes()) in proofs]
        self.paid = {(int(stage), sharing) for stage, _, sharing in (name.partition("-") for name in names)}

    def identity(self) -> str:
        """A random name, which is lost if the answers are."""
        with locked(self._ledger.folder):
            if not (self._folder / "identity").exists():
                self._write("identity", secrets.token_hex(16).encode())
            return (self._folder / "identity").read_text(encoding="ascii")

    def renew_identity(self) -> None:
        with locked(self._ledger.folder):
            (self._folder / "identity").unlink(missing_ok=True)

    def get(self, stage: int, sharing: str) -> PaidAnswer | None:
        if (stage, sharing) not in self.paid:
            return None
        with locked(self._ledger.folder), np.load(self._folder / f"{stage}-{sharing}.npz") as file:
            arrays = dict(file)
        return PaidAnswer(arrays.pop(VALUES), arrays)

    def pay(self, stage: int, sharing: str, answer: PaidAnswer, amount: float, planned: float, receipt: str) -> None:
        """Keep an answer, and charge it as `Ledger.charge` does."""
        arrays: dict[str, Any] = answer.question | {VALUES: answer.values}
        file = io.BytesIO()
        np.savez_compressed(file, **arrays)
        with locked(self._ledger.folder):
            self._write(f"{stage}-{sharing}.npz", file.getvalue())
        self._ledger.charge(amount, planned, receipt, _proof(file.getvalue()))
        self.paid.add((stage, sharing))

    def _write(self, name: str, content: bytes) -> None:
        self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_durably(self._folder / name, content)


def _proof(content: bytes) -> str:
    return f"paid {hashlib.sha256(content).hexdigest()[:32]}"
