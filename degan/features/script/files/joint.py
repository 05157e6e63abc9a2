"""`degan.save_joint`: a save inside the loop that writes the joint model, not the site's own.

The joint model of a round exists only once the round has ended, so the call waits until then. A `state_dict` shares
its memory with the model, into which the round's result is copied; so no memory is added.

An EMA that is a list of tensors cannot be saved as a model, so scripts copy it into the model for the save. The joint
EMA is then copied there for the deferred call too.
"""

import contextlib
import functools
import io
import os
import weakref
from collections.abc import Callable, Iterator
from typing import Any, ClassVar

import torch
from torch import nn

from degan import user_code
from degan.errors import UsageError
from degan.features.script import environment, rounds
from degan.features.script.files import guard
from degan.features.script.files.layout import Note, add_note, stamp_of
from degan.features.script.files.patches import Access
from degan.features.script.loop import Rounds
from degan.features.script.tensors import Shadow, tensors_of
from degan.training.device.transfers import assign

EXAMPLE = "degan.save_joint(torch.save, model.state_dict(), path)"
ROUND_NOT_ENDED = "the script has saved this site's own weights, because their round has not ended"
# The closed files to which a call has written.
_WRITTEN: weakref.WeakSet[io.IOBase] = weakref.WeakSet()


def save_joint(save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
    """Call `save(*args, **kwargs)` when the model has the joint weights: at the end of the current round.

    Use it for a save that degan refuses to mend, such as an ONNX export, or for a copy of the best model. Outside of a
    pass, and in a script without peers, the call is made at once. If the round cannot end, as after an error,
    it saves the site's own weights, with a warning.

    Args:
        save: any function, such as `pickle.dump`, `torch.onnx.export` or a lambda.
        args, kwargs: its arguments. An open file among them is opened again.

    Raises:
        UsageError: `save` is not a function, the arguments hold only a copy of the model, or the script reads
            the file before it is written.
    """
    if not callable(save) or isinstance(save, nn.Module):
        raise UsageError(f"degan.save_joint: expected the function that saves, found {type(save).__name__}; {EXAMPLE}")

    loop = rounds.current()
    has_peers = environment.WORKER_PID in os.environ and os.environ.get(environment.WORKERS) != "1"
    if loop is None or not has_peers:
        save(*args, **kwargs)
    elif loop.is_open:
        _check_arguments(loop, [*args, *kwargs.values()])
        save = _keeping_averages(loop, save)
        loop.after_round.append(functools.partial(_save, loop, save, args, kwargs))
        _Pending.watch(_named(args, kwargs))
    else:
        # Before the first round the weights are the script's own.
        _save(loop, save, args, kwargs, is_shared=loop.is_finished or (loop.index > 0 and not loop.evidence.is_closed))


def swapped_averages(loop: Rounds) -> dict[str, Shadow]:
    """The EMAs that the script has copied into their networks, by name."""
    return {name: one for name, one in loop.networks.items() if isinstance(one, Shadow) and _is_swapped_in(one)}


def _keeping_averages(loop: Rounds, save: Callable[..., Any]) -> Callable[..., Any]:
    """The function for a later call, in which the networks have the weights of the EMAs that they have now."""
    swapped = list(swapped_averages(loop).values())
    if not swapped or not loop.has_changed():
        return save

    def with_averages(*args: Any, **kwargs: Any) -> None:
        with _holding([pair for average in swapped for pair in average.pairs()]):
            save(*args, **kwargs)

    return with_averages


def _is_swapped_in(average: Shadow) -> bool:
    return all(torch.equal(tensor, shadow.to(tensor.device).to(tensor.dtype)) for tensor, shadow in average.pairs())


@contextlib.contextmanager
def _holding(pairs: list[tuple[torch.Tensor, torch.Tensor]]) -> Iterator[None]:
    """A context in which the first tensor of each pair has the values of the second."""
    pairs = [(tensor, source) for tensor, source in pairs if memory_of(tensor) != memory_of(source)]
    own = [tensor.detach().to("cpu", copy=True) for tensor, _ in pairs]
    try:
        # A copy may have been made in inference mode.
        with torch.inference_mode():
            for tensor, source in pairs:
                assign(tensor.detach(), source.detach())
        yield
    finally:
        with torch.inference_mode():
            for (tensor, _), values in zip(pairs, own, strict=True):
                assign(tensor.detach(), values)


def _check_arguments(loop: Rounds, arguments: list[Any]) -> None:
    for one in arguments:
        if isinstance(one, io.IOBase) and not _is_plain_file(one):
            raise UsageError(
                "degan.save_joint: this kind of file cannot be opened again; give a function that opens it"
            )

    given = {memory_of(one) for one in _tensors_in(arguments)}
    if given and given.isdisjoint(map(memory_of, tensors_of(loop.networks).values())):
        raise UsageError(
            "degan.save_joint: no tensor of the arguments belongs to the model, and a copy keeps this site's weights; "
            "give the model or its state_dict, or make the copy later: degan.save_joint(lambda: ...)"
        )


def memory_of(tensor: torch.Tensor) -> int:
    is_plain = type(tensor) in (torch.Tensor, nn.Parameter) and tensor.layout == torch.strided
    return tensor.data_ptr() if is_plain else id(tensor)


def _tensors_in(value: Any, seen: set[int] | None = None) -> Iterator[torch.Tensor]:
    """The tensors in nested containers and networks."""
    if isinstance(value, torch.Tensor):
        yield value
    elif isinstance(value, nn.Module):
        yield from (*value.parameters(), *value.buffers())
    elif isinstance(value, dict | list | tuple):
        seen = set() if seen is None else seen
        if id(value) in seen:
            return
        seen.add(id(value))
        for one in value.values() if isinstance(value, dict) else value:
            # A script may save millions of plain values.
            if not isinstance(one, (int, float, str)):
                yield from _tensors_in(one, seen)


def _named(args: tuple[Any, ...], kwargs: dict[str, Any]) -> list[str]:
    """The absolute paths that the arguments of a call may name."""
    names = (getattr(one, "name", None) if isinstance(one, io.IOBase) else one for one in (*args, *kwargs.values()))
    with guard.paused():
        return [os.path.realpath(one) for one in names if isinstance(one, str | os.PathLike) and "\0" not in str(one)]


class _Pending:
    """Watches the script's files from its first deferred save of a round to its last.

    Attributes:
        named: the paths in the calls' arguments.
        read: the places that the script has read meanwhile. Only the call itself shows which a lambda writes.
    """

    named: ClassVar[set[str]] = set()
    read: ClassVar[set[str]] = set()

    @classmethod
    def watch(cls, named: list[str]) -> None:
        cls.named.update(named)
        if (current := guard.current()) is not None:
            current.view.on_use = cls._note

    @classmethod
    def _note(cls, place: str, path: str, access: Access) -> None:
        if access is Access.READ:
            cls.read.add(place)
            if place in cls.named:
                raise _early_read(place)

    @classmethod
    @contextlib.contextmanager
    def saving(cls, named: list[str], is_last: bool) -> Iterator[dict[str, str]]:
        """A context that collects the paths that a save writes, by their places."""
        if (current := guard.current()) is None:
            yield dict(zip(named, named, strict=True))
            return
        written: dict[str, str] = {}
        current.view.on_use = lambda place, path, access: access is Access.READ or written.update({place: path})
        try:
            yield written
        finally:
            current.view.on_use = None
        for place in cls.read.intersection(written):
            raise _early_read(place)
        if is_last:
            cls.named.clear()
            cls.read.clear()


def _early_read(place: str) -> UsageError:
    return UsageError(
        f"the script has used {os.path.relpath(place)} before degan.save_joint wrote it at the end of the "
        "round; put that code into the function too: degan.save_joint(lambda: ...)"
    )


def _save(
    loop: Rounds, save: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any], is_shared: bool
) -> None:
    with _Pending.saving(_named(args, kwargs), not loop.after_round) as written, contextlib.ExitStack() as files:
        reopened = functools.partial(_reopened, files)
        save(*map(reopened, args), **{name: reopened(one) for name, one in kwargs.items()})

    if loop.site is None:
        return
    if not is_shared:
        user_code.warn(ROUND_NOT_ENDED)
        return
    with guard.paused():
        for place, path in written.items():
            if os.path.isfile(path):
                add_note(loop.site.home, Note("joint", place, round=loop.index, path=path, stamp=stamp_of(path)))


def _is_plain_file(file: io.IOBase) -> bool:
    """Whether `open` has made this file from a path; it has not made a compressed one."""
    raw = getattr(file, "buffer", file)
    return isinstance(getattr(raw, "raw", raw), io.FileIO) and isinstance(
        getattr(file, "name", None), str | os.PathLike
    )


def _reopened(files: contextlib.ExitStack, file: Any) -> Any:
    """Open a file again that the script has closed since its call; any other argument is returned as it is."""
    if not (isinstance(file, io.IOBase) and file.closed and _is_plain_file(file)):
        return file
    closed: Any = file
    # Several calls may write to one file, one after the other.
    mode = "a" if "a" in closed.mode or file in _WRITTEN else "w"
    _WRITTEN.add(file)
    if isinstance(file, io.TextIOBase):
        return files.enter_context(open(closed.name, mode, encoding=file.encoding))
    return files.enter_context(open(closed.name, f"{mode}b"))
