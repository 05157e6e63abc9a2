"""Source locations for errors: where a script has called `degan.rounds`, or has failed."""

import gc
import inspect
import sys
import traceback
from collections.abc import Mapping
from types import FrameType, TracebackType
from typing import Any

from torch import nn

from degan.core.runtime.driver import innermost_user_line, is_user_code
from degan.errors import UsageError
from degan.features.script.holders import as_network


def error_at_line(frames: traceback.StackSummary, text: str, script: str = "") -> UsageError:
    """Build an error that cites the innermost line of user code, or the script's name if there is none."""
    text = " ".join(text.split())
    if (location := innermost_user_line(frames)) is None:
        return UsageError(f"{script}: {text}" if script else text)
    return UsageError(f"{location.file}, line {location.line}: {text}; in: {location.text}")


def _user_frame() -> FrameType | None:
    frame: FrameType | None = sys._getframe()
    while frame is not None and not is_user_code(frame.f_code.co_filename):
        frame = frame.f_back
    return frame


def _loop_frame() -> FrameType | None:
    """The frame of the user's `for` statement. Generators, such as progress bars, only pass the numbers on."""
    frame: FrameType | None = sys._getframe()
    while frame is not None and (
        frame.f_code.co_flags & inspect.CO_GENERATOR or not is_user_code(frame.f_code.co_filename)
    ):
        frame = frame.f_back
    return frame


def loop_line() -> int:
    """The line of the user's `for` statement, while it asks for a number."""
    return frame.f_lineno if (frame := _loop_frame()) else 0


def is_raising(since_line: int) -> bool:
    """Whether an exception from this line or a later one is passing through the function with the user's loop.

    Python closes the generator of a `for` statement in the same way after a `break` and during an exception, and
    `sys.exc_info` is empty then. But the exception's traceback already refers to the frame.
    """
    frame = _loop_frame()
    referrers = gc.get_referrers(frame) if frame is not None else []
    return any(type(one) is TracebackType and (one.tb_lineno or 0) >= since_line for one in referrers)


class RoundsCall:
    """The current call of `degan.rounds`, with the caller's variables that hold the networks.

    Args:
        model: the argument of the call.

    Attributes:
        frame: the innermost one of user code.
    """

    def __init__(self, model: object):
        self._frames = traceback.extract_stack()
        self._model = model
        self.frame = _user_frame()

        self._networks = [as_network(one) for one in (model.values() if isinstance(model, Mapping) else [model])]
        self._holders = {
            name: one for name, one in self._variables().items() if one is not None and one in self._networks
        }
        self._initial_entries = self._entries()

    def variables(self) -> dict[str, Any]:
        """The caller's, as they are now."""
        return {**self.frame.f_globals, **self.frame.f_locals} if self.frame else {}

    def _variables(self) -> dict[str, nn.Module | None]:
        return {name: as_network(one) for name, one in self.variables().items()}

    def _entries(self) -> dict[str, nn.Module | None]:
        return {name: as_network(one) for name, one in self._model.items()} if isinstance(self._model, Mapping) else {}

    def check_not_replaced(self, is_idle: bool) -> None:
        """Refuse a network that the script has replaced: degan would send the old one.

        A single rebound variable may hold a copy of the best model. So a network counts as replaced only if all its
        variables are rebound, or if any is and the pass has left the model unchanged (`is_idle`).

        Raises:
            UsageError: names a variable, or an entry of the dict.
        """
        variables = self._variables()
        entries = self._entries()
        replaced = [
            f"the network {name!r}" for name, one in self._initial_entries.items() if entries.get(name) is not one
        ]
        for network in self._networks:
            names = [name for name, one in self._holders.items() if one is network]
            changed = [name for name in names if self._is_replacement(variables.get(name), network)]
            replaced += changed if is_idle or changed == names else []
        if replaced:
            raise UsageError(
                f"{replaced[0]} is replaced inside the loop, and degan.rounds shares the network that it was given; "
                "modify that network in place, as load_state_dict does"
            )

    def _is_replacement(self, candidate: nn.Module | None, network: nn.Module | None) -> bool:
        # A loop over the networks, or a custom wrapper around one, replaces nothing.
        return (
            candidate is not None
            and candidate not in self._networks
            and all(one is not network for one in candidate.modules())
        )

    def refusal(self, error: UsageError) -> UsageError:
        """Add the source line of this call to an error."""
        return error_at_line(self._frames, str(error))
