"""Wraps the functions by which a script reads and writes files, so that a guard can give it another path."""

import builtins
import bz2
import contextlib
import enum
import functools
import inspect
import io
import os
import sys
import tarfile
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

from degan.features.script import environment
from degan.utils.paths import ledger_folder
from degan.utils.signatures import signature_of


class Access(enum.Enum):
    """What a call does to a file. `LOOK` uses only its metadata, `UPDATE` changes parts, `CREATE` needs it missing."""

    LOOK = enum.auto()
    READ = enum.auto()
    APPEND = enum.auto()
    UPDATE = enum.auto()
    REPLACE = enum.auto()
    CREATE = enum.auto()


# Takes any first argument of `open` and the call's keyword arguments, and returns the argument to use.
Redirect = Callable[[Any, Access, Mapping[str, Any]], Any]
LOOKING = ("stat", "access", "chmod", "utime", "listxattr", "getxattr", "setxattr")


def shared_prefixes() -> tuple[str, ...]:
    """The beginnings of the paths that the system and the libraries' caches use by their own rules."""
    caches = [os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"]
    caches += filter(None, map(os.environ.get, ("HF_HOME", "TORCH_HOME", "TORCHINDUCTOR_CACHE_DIR")))
    caches += [ledger_folder(), "/proc", "/sys", *filter(None, [os.environ.get(environment.WITHOUT_PEERS)])]
    compiled = Path(tempfile.gettempdir(), "torchinductor_").resolve()
    return (*(f"{os.path.realpath(one)}/" for one in caches), "/dev/fd/", "/dev/std", str(compiled))


class _Builtin(functools.partial[Any]):
    """Replaces a built-in function: it never becomes a method, and is pickled by its name."""

    def __get__(self, instance: object, owner: type | None = None) -> _Builtin:
        return self

    def __reduce__(self) -> str:
        return str(vars(self)["__name__"])


class _NativeClass(type):
    """Replaces a class that allows no subclass."""

    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, vars(cls)["__wrapped__"])


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function for the rest of the process; `wrapper` gets the original as its first argument.

    The replacement has the original's signature, and pickle finds it by its name.
    """
    original = getattr(owner, name)

    @functools.wraps(original, updated=())
    def function(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    patched: Any = function
    if inspect.isclass(original):
        members = {"__new__": lambda _, *args, **kwargs: function(*args, **kwargs), "__wrapped__": original}
        members |= {"__module__": owner.__name__, "__signature__": signature_of(original)}
        patched = _NativeClass(name, (), {**vars(original), **members})
    elif not inspect.isfunction(original):
        patched = functools.update_wrapper(_Builtin(function), original)
        patched.__module__ = owner.__name__
    elif inspect.ismodule(owner):
        patched.__signature__ = signature_of(original)
        # As `torch.serialization` for `torch.load`.
        setattr(sys.modules[original.__module__], original.__name__, patched)
    setattr(owner, name, patched)
    for abilities in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks, os.supports_effective_ids):
        if original in abilities:
            abilities.add(patched)


def redirect_files(redirect: Redirect) -> None:
    """Redirect the functions of Python that take a file's name, and those of torch and safetensors."""

    def redirect_argument(owner: Any, name: str, index: int, keyword: str, access: Access, **fixed: Any) -> None:
        def call(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            if len(args) > index:
                args = (*args[:index], redirect(args[index], access, kwargs | fixed), *args[index + 1 :])
            elif keyword in kwargs:
                kwargs[keyword] = redirect(kwargs[keyword], access, kwargs | fixed)
            return original(*args, **kwargs)

        wrap(owner, name, call)

    def opening(original: Callable[..., Any], /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        # An opener, as that of a temporary file, decides itself what the name means.
        return original(file if kwargs.get("opener") else redirect(file, _access_of(mode), {}), mode, *args, **kwargs)

    def opening_low(original: Callable[..., Any], /, path: Any, flags: int, *args: Any, **kwargs: Any) -> Any:
        return original(redirect(path, _access_of_flags(flags), kwargs), flags, *args, **kwargs)

    plain = io.open
    wrap(io, "open", opening)
    wrap(os, "open", opening_low)
    builtins.open = io.open
    # These have their own references.
    for module in (bz2, tarfile):
        vars(module).update({name: io.open for name, value in vars(module).items() if value is plain})
    with contextlib.suppress(AttributeError, KeyError):
        sys.modules["numpy.lib._datasource"]._file_openers._file_openers[None] = io.open

    for name in filter(functools.partial(hasattr, os), LOOKING):
        redirect_argument(os, name, 0, "path", Access.LOOK)
    redirect_argument(os, "lstat", 0, "path", Access.LOOK, follow_symlinks=False)
    redirect_argument(os, "readlink", 0, "path", Access.LOOK, follow_symlinks=False)
    redirect_argument(os, "truncate", 0, "path", Access.UPDATE)
    redirect_argument(torch, "save", 1, "f", Access.REPLACE)
    redirect_argument(torch, "load", 0, "f", Access.READ)
    if hasattr(torch.jit, "load"):  # PyTorch 2.16 has no TorchScript.
        redirect_argument(torch.jit, "load", 0, "f", Access.READ)
        redirect_argument(torch.jit._script.RecursiveScriptModule, "save", 1, "f", Access.REPLACE)
    redirect_argument(safetensors.torch, "save_file", 1, "filename", Access.REPLACE)
    redirect_argument(safetensors, "safe_open", 0, "filename", Access.READ)
    vars(safetensors.torch)["safe_open"] = safetensors.safe_open


def _access_of(mode: str) -> Access:
    if "x" in mode:
        return Access.CREATE
    if "w" in mode:
        return Access.REPLACE
    return Access.APPEND if "a" in mode else Access.UPDATE if "+" in mode else Access.READ


def _access_of_flags(flags: int) -> Access:
    if not flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT):
        return Access.READ
    for flag, access in ((os.O_EXCL, Access.CREATE), (os.O_TRUNC, Access.REPLACE), (os.O_APPEND, Access.APPEND)):
        if flags & flag:
            return access
    return Access.UPDATE
