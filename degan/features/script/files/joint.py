"""`degan.save_joint`: a save inside the loop that writes the joint model, not the site's own.

The joint model of a round exists only once the round has ended, so the call waits until then. A `state_dict` shares
its memory with the model, into which the round's result is copied; so nothing is swapped, and no memory is added.
"""

from __future__ import annotations

import contextlib
import functools
import io
import os
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import nn

from degan import user_code
from degan.errors import UsageError
from degan.features.script import environment, rounds
from degan.features.script.files import guard, summary
from degan.features.script.loop import Rounds
from degan.features.script.tensors import tensors_of

EXAMPLE = "degan.save_joint(torch.save, model.state_dict(), path)"


def save_joint(save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
    """Call `save(*args, **kwargs)` when the model has the joint weights: at the end of the current round.

    `torch.save(state, path)` becomes `degan.save_joint(torch.save, state, path)`. Outside of a pass, and in a script
    without peers, the call is made at once. If the script leaves its loop first, it saves the site's own weights, with
    a warning.

    Args:
        save: any function, such as `torch.save`, `pickle.dump`, `model.save_pretrained` or a lambda.
        args, kwargs: its arguments. An open file among them is opened again.

    Raises:
        UsageError: `save` is not a function, or the arguments hold only a copy of the model.
    """
    if not callable(save) or isinstance(save, nn.Module):
        raise UsageError(f"degan.save_joint: expected the function that saves, found {type(save).__name__}; {EXAMPLE}")

    loop = rounds.current()
    has_peers = environment.WORKER_PID in os.environ and os.environ.get(environment.WORKERS) != "1"
    if loop is None or not has_peers:
        save(*args, **kwargs)
    elif loop.is_open:
        _check_arguments(loop, [*args, *kwargs.values()])
        loop.after_round.append(functools.partial(_save, loop, save, args, kwargs))
    else:
        # Before the first round the weights are the script's own.
        _save(loop, save, args, kwargs, is_shared=loop.is_finished or loop.index > 0 and not loop.evidence.is_closed)


def _check_arguments(loop: Rounds, arguments: list[Any]) -> None:
    for one in arguments:
        if isinstance(one, io.IOBase) and not isinstance(getattr(one, "name", None), str | os.PathLike):
            raise UsageError("degan.save_joint: the file has no path to open again; give a function that opens it")

    given = {_memory_of(one) for one in _tensors_in(arguments)}
    if given and given.isdisjoint(map(_memory_of, tensors_of(loop.networks).values())):
        raise UsageError(
            "degan.save_joint: no tensor of the arguments belongs to the model, and a copy keeps this site's weights; "
            "give the model or its state_dict, or make the copy later: degan.save_joint(lambda: ...)"
        )


def _memory_of(tensor: torch.Tensor) -> int:
    is_plain = type(tensor) in (torch.Tensor, nn.Parameter) and tensor.layout == torch.strided
    return tensor.untyped_storage().data_ptr() if is_plain else id(tensor)


def _tensors_in(value: Any) -> Iterator[torch.Tensor]:
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, nn.Module):
        yield from (*value.parameters(), *value.buffers())
    elif isinstance(value, Mapping | list | tuple):
        for one in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors_in(one)


def _save(
    loop: Rounds, save: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any], is_shared: bool
) -> None:
    named = [Path(one) for one in (*args, *kwargs.values()) if isinstance(one, str | os.PathLike)]
    current = guard.current()
    unguarded = contextlib.nullcontext({path.absolute(): path.absolute() for path in named})
    with current.recording() if current else unguarded as written, contextlib.ExitStack() as files:

        def reopened(one: Any) -> Any:
            if not isinstance(one, io.IOBase) or not one.closed:
                return one
            # The script's own `open` has emptied it, and an earlier call may have added to it.
            mode = "a" if isinstance(one, io.TextIOBase) else "ab"
            return files.enter_context(open(one.name, mode))  # type: ignore[attr-defined]

        save(*map(reopened, args), **{name: reopened(one) for name, one in kwargs.items()})

    if loop.site is None:
        return
    if not is_shared:
        user_code.warn("degan.save_joint has saved this site's own weights, because their round has not ended")
        return
    summary.record_joint(loop.site.home, loop.index, written)
