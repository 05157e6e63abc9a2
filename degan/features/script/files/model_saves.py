"""Makes a model that a script saves during a pass end as the joint model, not the site's own.

The script's call writes its file at once, so the script can read, copy or rename it. When the round has ended, each
file of that pass with the same bytes is written again, with the joint weights in place of the site's. Python's audit
events show which files the script has written or renamed.

A copy of the weights from the end of an earlier pass has no joint model any more, so its save is refused.
"""

import contextlib
import functools
import io
import os
import pickle
import shutil
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

import safetensors.torch
import torch
import xxhash

from degan import user_code
from degan.errors import UsageError, os_errors
from degan.features.script import environment, rounds
from degan.features.script.files import guard, joint, patches
from degan.features.script.files.layout import Note, add_note, stamp_of
from degan.features.script.loop import Rounds
from degan.features.script.tensors import Tensors, tensors_of
from degan.features.script.weight_sample import sample_of
from degan.utils.atomic import write_atomically

BLOCK_BYTES = 2**20
# Each takes the object and the file first; these are the keywords of the two.
SAVERS = (
    (torch, "save", ("obj", "f")),
    (safetensors.torch, "save_file", ("tensors", "filename")),
    (pickle, "dump", ("obj", "file")),
)


class _Content(NamedTuple):
    size: int
    digest: str


class _Save(NamedTuple):
    """A call that has saved the site's weights.

    Attributes:
        write: repeats it, for another path.
        pairs: its tensors, with their names in the model.
        stream: the path of the open file that it was given, if any.
    """

    write: Callable[[Path], object]
    content: _Content
    pairs: list[tuple[torch.Tensor, str]]
    stream: str


class _Pass:
    """The saves of the open pass, and the paths that the script has written since the first of them."""

    saves: ClassVar[list[_Save]] = []
    paths: ClassVar[set[str]] = set()
    is_paused = False


def save_own(save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
    """Call `save(*args, **kwargs)` now, and leave this site's own weights in the file, as for a personal model.

    Args:
        save: any function, such as `torch.save`.
        args, kwargs: its arguments.
    """
    with _paused():
        save(*args, **kwargs)


@contextlib.contextmanager
def _paused() -> Iterator[None]:
    was_paused, _Pass.is_paused = _Pass.is_paused, True
    try:
        yield
    finally:
        _Pass.is_paused = was_paused


def install() -> None:
    """Watch the saves of this process, if its worker has peers. Call it before the guard, to see the real paths."""
    if os.environ.get(environment.WORKERS, "1") == "1":
        return
    for owner, name, keywords in SAVERS:
        patches.wrap(owner, name, functools.partial(_watched, os.getpid(), keywords))
    sys.addaudithook(_note_path)


def _note_path(event: str, arguments: tuple[Any, ...]) -> None:
    if not _Pass.saves:
        return
    if event == "open" and not isinstance(arguments[0], int) and arguments[2] & (os.O_WRONLY | os.O_RDWR):
        _Pass.paths.add(_absolute(arguments[0]))
    elif event in ("os.rename", "os.link"):
        old, new = map(_absolute, arguments[:2])
        inside = [path for path in list(_Pass.paths) if path.startswith(f"{old}/")]
        _Pass.paths.update([new, *(new + path.removeprefix(old) for path in inside)])


def _absolute(path: Any) -> str:
    return os.path.abspath(os.fsdecode(path))


def _watched(pid: int, keywords: tuple[str, str], original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    loop = rounds.current()
    is_script = os.getpid() == pid and threading.current_thread() is threading.main_thread()
    given = dict(zip(keywords, args, strict=False)) | kwargs
    if loop is None or not is_script or _Pass.is_paused or not given.keys() >= set(keywords):
        return original(*args, **kwargs)

    saved, file = (given.pop(name) for name in keywords)
    tensors = list(joint.tensors_in(saved))
    _check_not_stale(loop, [one for _, one in tensors])
    pairs = _pair(tensors, tensors_of(loop.networks), loop.shared) if tensors and loop.is_open else []
    is_path = isinstance(file, str | os.PathLike)
    is_at_start = is_path or (bool(pairs) and _offset(file) == 0)
    with _paused():
        result = original(*args, **kwargs)

    if pairs and loop.has_changed():

        def write(path: Path) -> None:
            with contextlib.nullcontext(path) if is_path else path.open("wb") as target:
                original(saved, target, *args[2:], **given)

        with guard.paused():
            _remember(loop, joint.keeping_averages(loop, write), file, is_at_start, pairs)
    elif tensors and not loop.is_open and loop.evidence.is_closed and not loop.is_finished:
        user_code.warn(joint.ROUND_NOT_ENDED)
    return result


def _offset(file: Any) -> int | None:
    try:
        return int(file.tell())
    except AttributeError, OSError:
        return None


def _check_not_stale(loop: Rounds, tensors: list[torch.Tensor]) -> None:
    """Raises UsageError: one of them is a copy of the site's own weights from the end of an earlier pass."""
    for tensor in tensors:
        if (number := loop.own_weights.pass_of(tensor)) is None:
            continue
        why = (
            f"the script saves a copy of this site's own weights from pass {number}, not a joint model; make the copy "
            "in degan.save_joint(lambda: ...), or save it through degan.save_own"
        )
        if loop.site is None or loop.site.is_strict:
            raise UsageError(why)
        user_code.warn(why)


def _pair(saved: list[tuple[str, torch.Tensor]], tensors: Tensors, shared: set[str]) -> list[tuple[torch.Tensor, str]]:
    """Each saved tensor that is a shared one or a copy of it, with that one's name."""
    by_memory = {(joint.memory_of(one), one.shape): name for name, one in tensors.items()}
    sample_by_name = functools.cache(lambda name: sample_of(tensors[name]))
    pairs = []
    for key, one in saved:
        if (name := by_memory.get((joint.memory_of(one), one.shape))) is not None:
            pairs.append((one, name))
            continue
        if one.layout != torch.strided or one.is_meta or one.is_quantized:
            continue
        sample = sample_of(one)
        names = [name for name in sorted(shared) if tensors[name].shape == one.shape]
        names = [name for name in names if torch.equal(sample_by_name(name).to(one.dtype), sample)]
        names = [name for name in names if torch.equal(tensors[name].detach().to(one.device).to(one.dtype), one)]
        named = [name for name in names if name.endswith(f".{key}") or key.endswith(name.partition(".")[2])]
        # A constant, such as an optimiser's zeros, may equal a weight by chance.
        if named or (names and one.is_floating_point() and len(sample.unique()) > 1):
            pairs.append((one, (named or names)[0]))
    return [(one, name) for one, name in pairs if name in shared]


def _remember(
    loop: Rounds, write: Callable[[Path], object], file: Any, is_at_start: bool, pairs: list[tuple[torch.Tensor, str]]
) -> None:
    """Raises UsageError: the file has more than this save, or is not a plain one."""
    path, is_stream = _path_of(file), not isinstance(file, str | os.PathLike)
    if isinstance(file, io.BytesIO):
        with file.getbuffer() as data:
            content = _Content(len(data), xxhash.xxh3_128_hexdigest(data))
    elif os.path.isfile(path):
        content = _content_of(path)
        _Pass.paths.add(path)
    else:
        return
    if is_stream and (not is_at_start or _offset(file) != content.size):
        raise _not_replaceable(path)

    if not _Pass.saves:
        loop.after_round.append(functools.partial(_write_again, loop))
    _Pass.saves.append(_Save(write, content, pairs, path if is_stream else ""))


def _not_replaceable(path: str) -> UsageError:
    return UsageError(
        f"{os.path.basename(path) or 'the buffer'} is compressed or has more than the model, so degan cannot put the "
        "joint model into it; write it in degan.save_joint(lambda: ...), or through degan.save_own"
    )


def _path_of(file: Any) -> str:
    """The path of a file, which is flushed if it is open; "" if it has none."""
    if isinstance(file, str | os.PathLike):
        return _absolute(file)
    try:
        file.flush()
        name = getattr(file, "name", None)
        return _absolute(name) if isinstance(name, str | os.PathLike) else os.readlink(f"/dev/fd/{file.fileno()}")
    except AttributeError, OSError:
        return ""


def _content_of(path: str, size: int | None = None) -> _Content:
    """Of a whole file, or of its first bytes."""
    size = os.path.getsize(path) if size is None else size
    digest = xxhash.xxh3_128()
    with open(path, "rb") as file:
        for start in range(0, size, BLOCK_BYTES):
            digest.update(file.read(min(BLOCK_BYTES, size - start)))
    return _Content(size, digest.hexdigest())


def _write_again(loop: Rounds, is_shared: bool) -> None:
    """When the round has ended. Raises UsageError: a file cannot be written."""
    saves, paths = {one.content: one for one in _Pass.saves}, sorted(_Pass.paths)
    _Pass.saves.clear()
    _Pass.paths.clear()
    sizes, tensors = {content.size for content in saves}, tensors_of(loop.networks)
    with guard.paused(), _paused():
        for one in saves.values():
            has_grown = os.path.isfile(one.stream) and os.path.getsize(one.stream) > one.content.size
            if is_shared and has_grown and _content_of(one.stream, one.content.size) == one.content:
                raise _not_replaceable(one.stream)
        files = {os.path.realpath(path) for path in paths if os.path.isfile(path) and os.path.getsize(path) in sizes}
        # A script may take the newest file for its latest checkpoint.
        for path in sorted(files, key=os.path.getmtime):
            save = saves.get(_content_of(path))
            if save is not None and not is_shared:
                user_code.warn(joint.ROUND_NOT_ENDED)
            elif save is not None:
                with joint.holding([(one, tensors[name]) for one, name in save.pairs]):
                    _replace(Path(path), save.write)
                if loop.site is not None:
                    add_note(loop.site.home, Note("joint", path, round=loop.index, path=path, stamp=stamp_of(path)))


def _replace(path: Path, write: Callable[[Path], object]) -> None:
    def write_with_mode(temporary: Path) -> None:
        write(temporary)
        shutil.copymode(path, temporary)

    with os_errors(f"cannot write the joint model to {path}", "it has this site's own weights; free some space"):
        write_atomically(path, write_with_mode)
