"""Makes a model that a script saves during a pass end as the joint model, not the site's own.

    the script saves -> its bytes are on disk -> `matching` finds the shared tensors in them
    the round ends   -> `mending` replaces those tensors

Python's audit events show which files the script writes, copies or renames, in any format and thread. A file is
examined when the pass ends, or at once if one of `SAVERS` has written it, because the weights may change in between.
If a file that cannot be mended still exists then, it is refused: the run stops after the round, with a checkpoint.
"""

import contextlib
import functools
import io
import os
import pickle
import sys
import threading
import traceback
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np
import psutil
import safetensors.numpy
import safetensors.torch
import torch
from torch._guards import detect_fake_mode

from degan import user_code
from degan.errors import UsageError
from degan.features.script import environment, initial, rounds
from degan.features.script.files import guard, joint, matching, mending, patches
from degan.features.script.files.containers import File
from degan.features.script.files.forms import Forms
from degan.features.script.files.layout import Note, add_note, stamp_of
from degan.features.script.files.matching import Finding, Problem
from degan.features.script.files.mending import Content
from degan.features.script.loop import Rounds
from degan.features.script.place import error_at_line
from degan.features.script.tensors import tensors_of

# Each with the position and the keyword of its file.
SAVERS: tuple[tuple[Any, str, int, str], ...] = (
    (torch, "save", 1, "f"),
    (torch.export, "save", 1, "f"),
    (torch.jit._script.RecursiveScriptModule, "save", 1, "f"),
    (safetensors.torch, "save_file", 1, "filename"),
    (safetensors.numpy, "save_file", 1, "filename"),
    (pickle, "dump", 1, "file"),
    (np, "save", 0, "file"),
    (np, "savez", 0, "file"),
    (np, "savez_compressed", 0, "file"),
)
LOADERS: tuple[tuple[Any, str, int, str], ...] = (
    (torch, "load", 0, "f"),
    (safetensors, "safe_open", 0, "filename"),
    (pickle, "load", 0, "file"),
    (np, "load", 0, "file"),
)
MEDIA = (b"\x89PNG", b"\xff\xd8\xff", b"GIF8", b"RIFF", b"%PDF")
SYSTEM_FOLDERS = ("/proc/", "/sys/")
SNIFFED_BYTES = 1024
ADVICE = "save it in degan.save_joint(lambda: ...), and make any copy there; or keep it as it is with degan.save_own"


class _Entry(NamedTuple):
    """A file that has been examined, when it had this stamp. `is_own` after `save_own`; `frames` show the save."""

    stamp: tuple[int, int] | None
    content: Content
    finding: Finding
    is_own: bool
    frames: traceback.StackSummary | None


class _Thread(threading.local):
    """`is_busy` while degan's own code uses files. `written` collects those of the running save."""

    def __init__(self) -> None:
        self.is_busy = threading.current_thread().name.startswith("degan-")
        self.written: list[str] | None = None


class _Watch:
    """The files that the script of this process has written since the latest round."""

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._thread = _Thread()
        # By real path; None until the file is examined.
        self._files: dict[str, _Entry | None] = {}
        # For copies of files and buffers: the contents with this pass's weights, and those that need no mending.
        self._unmended: dict[Content, Finding] = {}
        self._settled: set[Content] = set()
        self._forms: tuple[object, Forms] | None = None

    def _loop(self) -> Rounds | None:
        """The loop, if this is a call of the script."""
        return None if self._thread.is_busy or os.getpid() != self._pid else rounds.current()

    @contextlib.contextmanager
    def _busy(self) -> Iterator[None]:
        self._thread.is_busy = True
        try:
            with guard.paused(), torch.no_grad():
                yield
        finally:
            self._thread.is_busy = False

    # --- the script's calls -------------------------------------------------------------------

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open":
            is_written = not isinstance(arguments[0], int) and arguments[2] & (os.O_WRONLY | os.O_RDWR)
            # A log that grows is not read again in each pass.
            if is_written and not arguments[2] & os.O_APPEND and (loop := self._loop()) is not None:
                self._note(loop, self._real(arguments[0]))
        elif event in ("os.rename", "os.link") and self._loop() is not None:
            old = self._real(arguments[0], follows_link=False)
            new = self._real(arguments[1], follows_link=False)
            self._follow(old, new)

    def _follow(self, old: str, new: str) -> None:
        """A file or a folder is about to get a new name."""
        paths = [old] if old in self._files else [one for one in list(self._files) if one.startswith(f"{old}/")]
        if not paths:
            self._files.pop(new, None)
        for path in paths:
            self._files[new + path.removeprefix(old)] = self._files[path]
            if self._thread.written is not None and path in self._thread.written:
                self._thread.written.append(new + path.removeprefix(old))

    def _real(self, path: Any, follows_link: bool = True) -> str:
        with self._busy():
            if follows_link:
                return os.path.realpath(os.fsdecode(path))
            folder, name = os.path.split(os.path.abspath(os.fsdecode(path)))
            return os.path.join(os.path.realpath(folder), name)

    def _note(self, loop: Rounds, path: str) -> None:
        self._files[path] = None
        if self._thread.written is not None:
            self._thread.written.append(path)
        self._await_round(loop)

    def _await_round(self, loop: Rounds) -> None:
        if not loop.before_round:
            loop.before_round.append(functools.partial(self.end_pass, loop))

    def saving(self, save: Callable[[], Any], targets: list[Any], is_own: bool = False) -> Any:
        """Make a call that writes these files or buffers, and perhaps others; then examine them."""
        if (loop := self._loop()) is None:
            return save()
        outer = self._thread.written
        written = self._thread.written = [] if outer is None else outer
        try:
            result = save()
            with self._busy():
                paths = list(filter(None, map(_path_of, targets)))
            for path in paths:
                self._note(loop, path)
        finally:
            self._thread.written = outer

        # In another thread the weights may be changing, and a compiler that writes its cache has fake tensors.
        is_tracing = torch.compiler.is_compiling() or detect_fake_mode() is not None
        if is_own or (outer is None and threading.current_thread() is threading.main_thread() and not is_tracing):
            with self._busy():
                for buffer in (one for one in targets if isinstance(one, io.BytesIO) and not one.closed):
                    position = buffer.tell()
                    self._account(loop, buffer, is_own)
                    buffer.seek(position)
                    self._await_round(loop)
                for path in dict.fromkeys(written):
                    self._examine(loop, path, is_own, is_fresh=True)
            if outer is not None:
                outer.clear()
        return result

    def loading(self, target: Any) -> None:
        """Note a file that the script loads before its loop begins."""
        if self._thread.is_busy or ((loop := rounds.current()) is not None and loop.history.names):
            return
        if isinstance(name := getattr(target, "name", target), str | os.PathLike):
            initial.note_loaded(self._real(target if isinstance(target, os.PathLike) else name))

    # --- examining ----------------------------------------------------------------------------

    def _examine(self, loop: Rounds, path: str, is_own: bool = False, is_fresh: bool = False) -> None:
        """Unless `is_fresh`, a file with a known content is taken for a copy. Raises as `_refuse`."""
        self._files.pop(path, None)
        if not os.path.isfile(path) or path.startswith(SYSTEM_FOLDERS):
            return
        with contextlib.suppress(FileNotFoundError, PermissionError), open(path, "rb") as file:
            if not is_own and not is_fresh and _is_text_or_media(file.read(SNIFFED_BYTES)):
                return
            stamp, (content, finding) = stamp_of(path), self._account(loop, file, is_own, is_fresh)
            frames = traceback.extract_stack() if finding.problem and is_fresh else None
            self._files[path] = _Entry(stamp, content, finding, is_own, frames)
            if not loop.evidence.is_closed or finding == Finding():
                return
            if finding.problem is Problem.EARLIER:
                _refuse(loop, f"{_shown(path)} {finding.problem.value}; {ADVICE}", frames)
            else:
                user_code.warn(f"{joint.ROUND_NOT_ENDED}: {_shown(path)}")

    def _account(self, loop: Rounds, file: File, is_own: bool, is_fresh: bool = True) -> tuple[Content, Finding]:
        content = mending.content_of(file)
        if not is_fresh and (content in self._unmended or content in self._settled):
            return content, self._unmended.get(content, Finding())

        finding = Finding() if is_own else self._find(loop, file)
        self._unmended.pop(content, None)
        if finding != Finding():
            self._unmended[content] = finding
        elif is_own:
            self._settled.add(content)
        return content, finding

    def _find(self, loop: Rounds, file: File) -> Finding:
        history = loop.history
        history.refresh()
        has_left_pass = loop.evidence.is_closed and not loop.is_finished and not history.is_joint()
        if loop.is_open or has_left_pass:
            finding = matching.examine(file, history, self._live(loop), joint.swapped_averages(loop))
            # At the top of a pass the model is still the joint one.
            if finding == Finding() or has_left_pass or loop.has_changed():
                return finding
        return matching.examine(file, history, None)

    def _live(self, loop: Rounds) -> Forms:
        """The samples are kept while the weights stay, because a script may write a file for each of its images."""
        tensors = {name: one for name, one in tensors_of(loop.networks).items() if name in loop.shared}
        versions = [(id(one), 0 if one.is_inference() else one._version) for one in tensors.values()]
        state = loop.index, loop.fraction, versions, [loop.history.live(name).tolist() for name in loop.history.names]
        if self._forms is None or self._forms[0] != state:
            self._forms = state, Forms(tensors)
        return self._forms[1]

    def examine_all(self, loop: Rounds) -> None:
        with self._busy():
            for path, entry in list(self._files.items()):
                if entry is None or (not entry.is_own and stamp_of(path) != entry.stamp):
                    self._examine(loop, path)

    # --- the round ----------------------------------------------------------------------------

    def end_pass(self, loop: Rounds) -> None:
        self.examine_all(loop)
        files, self._files, self._unmended, self._forms = self._files, {}, {}, None
        found = {path: entry for path, entry in files.items() if entry is not None and entry.finding != Finding()}
        due = {}
        with self._busy():
            # What the script writes to an open file after a mend would be lost.
            open_files = psutil.Process().open_files() if found else []
            being_written = {one.path for one in open_files if getattr(one, "mode", "r") != "r"}
            for path, entry in found.items():
                if problem := entry.finding.problem or (Problem.OPEN if path in being_written else None):
                    _refuse(loop, f"{_shown(path)} {problem.value}; {ADVICE}", entry.frames)
                else:
                    due[path] = entry
        if due:
            # Before the calls of `save_joint`, which may copy these files.
            loop.after_round.insert(0, functools.partial(self._mend, loop, due))

    def _mend(self, loop: Rounds, due: dict[str, _Entry], is_shared: bool) -> None:
        tensors = tensors_of(loop.networks)
        with self._busy():
            for path, entry in due.items():
                if not is_shared:
                    user_code.warn(f"{joint.ROUND_NOT_ENDED}: {_shown(path)}")
                    continue
                try:
                    self._settled.add(mending.mend(path, entry.content, entry.finding.regions, tensors))
                except FileNotFoundError:
                    continue
                except OSError as error:
                    fix = "give each worker its own path" if isinstance(error, mending.ChangedError) else "free space"
                    why = error.strerror or error
                    _refuse(loop, f"{_shown(path)} keeps this site's weights: {why}; {fix}, or use degan.save_joint")
                    continue
                if loop.site is not None:
                    note = Note("joint", _place(path), round=loop.index, path=path, stamp=stamp_of(path))
                    add_note(loop.site.home, note)


def _refuse(loop: Rounds, why: str, frames: traceback.StackSummary | None = None) -> None:
    """Raises UsageError: the loop is over."""
    if loop.site is not None and not loop.site.is_strict:
        user_code.warn(why)
        return
    loop.refuse(error_at_line(frames or traceback.StackSummary(), why))
    if loop.evidence.is_closed:
        raise UsageError(why)


def _path_of(file: Any) -> str:
    """The real path of a file, which is flushed if it is open; "" if it has none."""
    if isinstance(file, str | os.PathLike):
        return os.path.realpath(os.fsdecode(file))
    try:
        file.flush()
        name = getattr(file, "name", None)
        return os.path.realpath(name if isinstance(name, str | os.PathLike) else f"/dev/fd/{file.fileno()}")
    except AttributeError, OSError, ValueError:
        return ""


def _is_text_or_media(head: bytes) -> bool:
    """Logs and samples are not searched, because a script may write them in every step."""
    return head.startswith(MEDIA) or (b"\0" not in head and "\ufffd" not in head.decode(errors="replace")[:-1])


def _place(path: str) -> str:
    files = guard.current()
    return path if files is None else files.view.own.place(path)


def _shown(path: str) -> str:
    return _place(path).removeprefix(os.path.join(os.getcwd(), ""))


class _Process:
    watch: _Watch | None = None


def save_own(save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
    """Call `save(*args, **kwargs)` now, and leave this site's own weights in the file, as for a personal model.

    Args:
        save: any function, such as `torch.save`.
        args, kwargs: its arguments.
    """
    if _Process.watch is None:
        save(*args, **kwargs)
        return
    streams = [one for one in (*args, *kwargs.values()) if isinstance(one, io.IOBase)]
    _Process.watch.saving(lambda: save(*args, **kwargs), streams, is_own=True)


def install() -> None:
    """Watch the saves of this process, if its worker has peers. Call it before the guard, to see the real paths."""
    if os.environ.get(environment.WORKERS, "1") == "1":
        return
    watch = _Process.watch = _Watch()

    def saving(index: int, keyword: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        target = args[index] if len(args) > index else kwargs.get(keyword)
        # NumPy opens its files itself, perhaps under a longer name.
        is_opened = index == 0 and isinstance(target, str | os.PathLike)
        return watch.saving(lambda: original(*args, **kwargs), [] if is_opened else [target])

    def loading(index: int, keyword: str, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        watch.loading(args[index] if len(args) > index else kwargs.get(keyword))
        return original(*args, **kwargs)

    for functions, wrapper in ((SAVERS, saving), (LOADERS, loading)):
        for owner, name, index, keyword in functions:
            patches.wrap(owner, name, functools.partial(wrapper, index, keyword))
    vars(safetensors.torch)["safe_open"] = safetensors.safe_open
    sys.addaudithook(watch.audit)


def conclude() -> UsageError | None:
    """When the script has ended: examine what it has written since its last pass; returns the refusal, if any."""
    if _Process.watch is None or (loop := rounds.current()) is None:
        return None
    with contextlib.suppress(UsageError):
        _Process.watch.examine_all(loop)
    return loop.refusal
