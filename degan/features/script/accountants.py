"""The privacy accountants of a script, which no restart or restore may roll back.

A resume repeats the passes after the checkpoint, but their updates have been sent and count towards epsilon. So the
accountants are saved before each update is sent: in the worker's folder, and in the ledger, which outlasts a restore of
that folder. The newer record overrides the checkpoint's state.

A worker cannot tell a round that it has missed from one whose record is lost. So the rounds between its record and its
first pass count as spent. All ranks load the state of rank 0's accountants.
"""

import secrets
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import msgspec
import safetensors
import safetensors.torch

from degan.errors import UsageError, os_errors
from degan.features.script.live_objects import loaded_class
from degan.training.tasks import state_tree
from degan.utils.atomic import atomic_folder, restore_backups, write_atomically
from degan.utils.paths import LEDGER_VARIABLE, ledger_folder

FOLDER, FILE, POSITION = "accountants", "state.safetensors", "position.json"


class Position(msgspec.Struct, array_like=True):
    """Of a record: its name in the ledger, the number of saves, and the latest pass that it counts."""

    name: str = msgspec.field(default_factory=lambda: secrets.token_hex(16))
    saves: int = 0
    step: int | None = 0


def _is_of_opacus(one: object) -> bool:
    return isinstance(one, loaded_class("opacus.accountants.accountant", "IAccountant"))


def is_accountant(one: object) -> bool:
    """Whether an object is an accountant of Opacus, or has `is_accountant = True`."""
    return _is_of_opacus(one) or getattr(one, "is_accountant", False) is True


def _steps_of(accountant: Any) -> Counter[tuple[float, float]]:
    """The steps that an accountant of Opacus has counted, by noise multiplier and sample rate."""
    steps: Counter[tuple[float, float]] = Counter()
    for noise, rate, count in accountant.history if _is_of_opacus(accountant) else ():
        steps[noise, rate] += count
    return steps


class Accountants:
    """The accountants of one process.

    Args:
        objects: those of `keep`, and any other accountants.
        home: the worker's folder; None on ranks other than 0.
    """

    def __init__(self, objects: Iterable[Any], home: Path | None):
        self.objects = [one for one in objects if is_accountant(one)]
        self._folder = home / FOLDER if home is not None and self.objects else None
        self._position = Position()
        # What each had counted when it was loaded; None after the following pass.
        self._loaded: list[Counter[tuple[float, float]]] | None = None

    @property
    def _in_ledger(self) -> Path:
        return ledger_folder() / FOLDER / f"{self._position.name}.safetensors"

    def unknown_passes(self, step: int) -> int:
        """How many passes up to this step an earlier incarnation may have sent, without a record of them."""
        if not self.objects or self._loaded is None or self._position.step is None:
            return 0
        return max(0, step - self._position.step)

    def end_pass(self, step: int) -> int:
        """Count each unknown pass like this one; returns their number, which custom accountants have not counted."""
        unknown = self.unknown_passes(step - 1)
        for accountant, before in zip(self.objects, self._loaded or (), strict=False):
            for (noise, rate), count in (_steps_of(accountant) - before).items():
                for _ in range(count * unknown):
                    accountant.step(noise_multiplier=noise, sample_rate=rate)
        self._loaded = None
        self._position.step = step
        return unknown

    @property
    def are_of_opacus(self) -> bool:
        return all(map(_is_of_opacus, self.objects))

    def save(self) -> None:
        """Write the accountants' state durably. Raises UsageError: it cannot be written."""
        if self._folder is None:
            return
        self._position.saves += 1
        states, position = [one.state_dict() for one in self.objects], msgspec.json.encode(self._position)
        fix = "an update is sent only after the privacy accountant is saved, so free some space"
        with (
            os_errors(f"cannot write {self._folder}", f"{fix} and resume"),
            atomic_folder(self._folder, may_replace=True, is_durable=True) as folder,
        ):
            (folder / FILE).write_bytes(safetensors.torch.save(state_tree.flatten(states)))
            (folder / POSITION).write_bytes(position)

        copy = safetensors.torch.save(state_tree.flatten([position.decode(), states]))
        with os_errors(f"cannot write {self._in_ledger}", f"{fix} or set ${LEDGER_VARIABLE}, and resume"):
            ledger_folder().mkdir(mode=0o700, parents=True, exist_ok=True)
            self._in_ledger.parent.mkdir(exist_ok=True)
            write_atomically(self._in_ledger, copy, is_durable=True)

    def read(self) -> tuple[int | None, list[Any] | None]:
        """The latest pass that the newest record counts, and its states. Raises UsageError if it is unreadable."""
        if self._folder is None:
            return 0, None
        path = self._folder
        try:
            restore_backups(self._folder.parent)
            if not self._folder.exists():
                return 0, None
            states: list[Any] = _read_tree(self._folder / FILE)
            self._position = Position(step=None)
            if (self._folder / POSITION).exists():
                self._position = msgspec.json.decode((self._folder / POSITION).read_bytes(), type=Position)

            path = self._in_ledger
            if path.exists():
                text, copied = _read_tree(path)
                position = msgspec.json.decode(text, type=Position)
                if position.saves > self._position.saves:
                    self._position, states = position, copied
        except (OSError, safetensors.SafetensorError, msgspec.DecodeError) as error:
            raise UsageError(
                f"cannot read the privacy accountant in {path}: {error}; restore it from a backup"
            ) from None
        return self._position.step, states

    def load(self, step: int | None, states: list[Any] | None) -> None:
        """Load a result of `read`. Raises UsageError: it belongs to different accountants."""
        try:
            for accountant, state in () if states is None else zip(self.objects, states, strict=True):
                accountant.load_state_dict(state)
        except (ValueError, KeyError) as error:
            raise UsageError(f"keep: the saved privacy accountants do not fit: {error}; keep the same ones") from None
        self._position.step = step
        self._loaded = list(map(_steps_of, self.objects))


def _read_tree(path: Path) -> Any:
    return state_tree.unflatten(safetensors.torch.load(path.read_bytes()))
