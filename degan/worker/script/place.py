"""The user's own line: where a script has called `degan.rounds`, or has failed."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Mapping
from types import FrameType

from torch import nn

from degan.errors import UsageError
from degan.runtime.driver import is_authors, place_of
from degan.training.script_tensors import unwrapped


def at_line(frames: traceback.StackSummary, text: str, script: str = "") -> UsageError:
    """An error with the innermost of the user's lines; without one, with the name of the script."""
    text = " ".join(text.split())
    if (place := place_of(frames)) is None:
        return UsageError(f"{script}: {text}" if script else text)
    return UsageError(f"{place.file}, line {place.line}: {text}; in: {place.text}")


class Call:
    """The call of `degan.rounds` that is going on, with the caller's variables that hold the networks.

    Args:
        model: the argument of the call.
    """

    def __init__(self, model: object):
        self._frames, self._model = traceback.extract_stack(), model
        frame: FrameType | None = sys._getframe()
        while frame is not None and not is_authors(frame.f_code.co_filename):
            frame = frame.f_back
        self._frame = frame

        self._networks = [_network(one) for one in (model.values() if isinstance(model, Mapping) else [model])]
        self._held = {name: one for name, one in self._variables().items() if one is not None and one in self._networks}

    def _variables(self) -> dict[str, nn.Module | None]:
        found = {**self._frame.f_globals, **self._frame.f_locals} if self._frame else {}
        if isinstance(self._model, Mapping):
            found |= {f"the network {name!r}": one for name, one in self._model.items()}
        return {name: _network(one) for name, one in found.items()}

    def check_kept(self) -> None:
        """Refuse a network whose variables all hold a new one: degan would send the old. Raises UsageError."""
        now = self._variables()
        for name, network in self._held.items():
            other = now.get(name)
            # A loop over networks, or a wrapper of the script's own, replaces nothing.
            if other is None or other in self._networks or any(one is network for one in other.modules()):
                continue
            raise UsageError(
                f"{name} is replaced inside the loop, and degan.rounds shares the network that it was given; change "
                "that in place, as load_state_dict does"
            )

    def refusal(self, error: UsageError) -> UsageError:
        """The error with the line of this call."""
        return at_line(self._frames, str(error))


def _network(value: object) -> nn.Module | None:
    # Not `isinstance`, which asks a lazy proxy among the variables for its class.
    return unwrapped(value) if issubclass(type(value), nn.Module) and isinstance(value, nn.Module) else None
