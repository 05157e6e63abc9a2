"""Wraps the functions by which a script reads and writes files, so that a guard can give it another path."""

from __future__ import annotations

import builtins
import contextlib
import enum
import functools
import inspect
import io
import os
import pathlib
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import safetensors.torch
import torch


class Access(enum.Enum):
    """What a call does to a file. `UPDATE` changes parts of it, and `CREATE` fails if it exists."""

    READ = enum.auto()
    APPEND = enum.auto()
    UPDATE = enum.auto()
    REPLACE = enum.auto()
    CREATE = enum.auto()


# Takes any first argument of `open`, and returns the one to use.
Redirect = Callable[[Any, Access], Any]


def cache_prefixes() -> tuple[str, ...]:
    """The beginnings of the paths in which libraries share and replace files by their own rules."""
    caches = [os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"]
    caches += filter(None, map(os.environ.get, ("HF_HOME", "TORCH_HOME", "TORCHINDUCTOR_CACHE_DIR")))
    compiled = Path(tempfile.gettempdir(), "torchinductor_").resolve()
    return (*(f"{Path(one).resolve()}{os.sep}" for one in caches), str(compiled))


def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function for the rest of the process; `wrapper` gets the original as its first argument."""
    original = getattr(owner, name)

    def function(*args: Any, **kwargs: Any) -> Any:
        return wrapper(original, *args, **kwargs)

    # As the attribute of a class, a built-in function does not become a method.
    patched = functools.partial(function) if inspect.isbuiltin(original) else function
    functools.update_wrapper(patched, original, updated=())
    setattr(owner, name, patched)
    for abilities in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
        if original in abilities:
            abilities.add(patched)
    # Python 3.10 copies these functions when it imports pathlib.
    accessor = getattr(pathlib, "_NormalAccessor", None)
    if getattr(accessor, name, None) is original:
        setattr(accessor, name, patched)


def redirect_argument(owner: Any, name: str, index: int, keyword: str, redirect: Redirect, access: Access) -> None:
    """Redirect the parameter of a function that has this position and name."""

    def call(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if len(args) > index:
            args = (*args[:index], redirect(args[index], access), *args[index + 1 :])
        elif keyword in kwargs:
            kwargs[keyword] = redirect(kwargs[keyword], access)
        return original(*args, **kwargs)

    wrap(owner, name, call)


def redirect_files(redirect: Redirect) -> None:
    """Redirect `open`, and the functions of torch and safetensors that open files natively."""

    def opening(original: Callable[..., Any], /, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        # An opener, as that of a temporary file, decides itself what the name means.
        return original(file if kwargs.get("opener") else redirect(file, _access_of(mode)), mode, *args, **kwargs)

    wrap(io, "open", opening)
    builtins.open = io.open
    # `numpy.savetxt` has its own reference.
    with contextlib.suppress(AttributeError, KeyError):
        sys.modules["numpy.lib._datasource"]._file_openers._file_openers[None] = io.open

    redirect_argument(torch, "save", 1, "f", redirect, Access.REPLACE)
    redirect_argument(torch, "load", 0, "f", redirect, Access.READ)
    redirect_argument(torch.jit._script.RecursiveScriptModule, "save", 1, "f", redirect, Access.REPLACE)
    redirect_argument(safetensors.torch, "save_file", 1, "filename", redirect, Access.REPLACE)
    redirect_argument(safetensors.torch, "load_file", 0, "filename", redirect, Access.READ)
    redirect_argument(safetensors, "safe_open", 0, "filename", redirect, Access.READ)


def _access_of(mode: str) -> Access:
    if "x" in mode:
        return Access.CREATE
    if "w" in mode:
        return Access.REPLACE
    return Access.APPEND if "a" in mode else Access.UPDATE if "+" in mode else Access.READ
