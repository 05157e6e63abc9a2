"""The privacy accountants among a script's `keep`, which a resume must not roll back.

A resume repeats the passes after the checkpoint, but their updates have been sent and count towards epsilon. So the
accountants are saved before each update is sent, and that state overrides the checkpoint's. All ranks load the state
of rank 0's accountants.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import safetensors
import safetensors.torch

from degan.errors import UsageError, os_errors
from degan.training import state_tree
from degan.utils.atomic import atomic_folder, restore_backups

FOLDER, FILE = "accountants", "state.safetensors"


def is_accountant(one: object) -> bool:
    """Whether an object is an accountant of Opacus, or has `is_accountant = True`."""
    opacus_base = getattr(sys.modules.get("opacus.accountants.accountant"), "IAccountant", ())
    return isinstance(one, opacus_base) or getattr(one, "is_accountant", False) is True


class Accountants:
    """The accountants of one process.

    Args:
        kept: the objects of `keep`.
        home: the worker's folder; None on ranks other than 0.
    """

    def __init__(self, kept: Iterable[Any], home: Path | None):
        self._accountants = [one for one in kept if is_accountant(one)]
        self._folder = home / FOLDER if home is not None and self._accountants else None

    def save(self) -> None:
        """Write the accountants' state durably. Raises UsageError: it cannot be written."""
        if self._folder is None:
            return
        data = safetensors.torch.save(state_tree.flatten([one.state_dict() for one in self._accountants]))
        fix = "an update is sent only after the privacy accountant is saved, so free some space and resume"
        with (
            os_errors(f"cannot write {self._folder}", fix),
            atomic_folder(self._folder, may_replace=True, is_durable=True) as folder,
        ):
            (folder / FILE).write_bytes(data)

    def read(self) -> list[Any] | None:
        """Read the state saved with the latest update; None if there is none. Raises UsageError if unreadable."""
        if self._folder is None:
            return None
        try:
            restore_backups(self._folder.parent)
            if not self._folder.exists():
                return None
            states: list[Any] = state_tree.unflatten(safetensors.torch.load((self._folder / FILE).read_bytes()))
        except (OSError, safetensors.SafetensorError) as error:
            raise UsageError(
                f"cannot read the privacy accountant in {self._folder}: {error}; restore the folder from a backup"
            ) from None
        return states

    def load(self, states: list[Any] | None) -> None:
        """Load a result of `read`. Raises UsageError: it belongs to different accountants."""
        if states is None:
            return
        try:
            for accountant, state in zip(self._accountants, states, strict=True):
                accountant.load_state_dict(state)
        except (ValueError, KeyError) as error:
            raise UsageError(f"keep: the saved privacy accountants do not fit: {error}; keep the same ones") from None
