"""What the guard of a script's files is told about a call, against what that call does to a real file."""

import builtins
import bz2
import copy
import fcntl
import inspect
import io
import itertools
import os
import pickle
import shutil
import sys
import tarfile
from pathlib import Path

import pytest
import safetensors.torch
import torch

from degan.features.script.files import guard, patches
from degan.features.script.files.patches import Access
from degan.features.script.files.view import FileView
from degan.features.script.files.writers import Writers
from degan.utils.signatures import signature_of
from tests.support.forks import Fork
from tests.support.torchscript import HAS_TORCHSCRIPT

MODES = sorted(
    {
        "".join(letters)
        for parts in itertools.product("rwax", ("", "+"), ("", "b", "t"))
        for letters in itertools.permutations(parts)
    }
)
PATCHED = (
    *((io, "open"), (builtins, "open"), (torch, "save"), (torch, "load")),
    *([(torch.jit, "load")] if HAS_TORCHSCRIPT else []),
    *((torch.jit._script.RecursiveScriptModule, "save"), (safetensors, "safe_open")),
    *((safetensors.torch, "save_file"), (safetensors.torch, "safe_open")),
    *((torch.serialization, "save"), (torch.serialization, "load"), (torch.jit._serialization, "load")),
    *((os, name) for name in (*patches.LOOKING, "open", "lstat", "readlink", "truncate") if hasattr(os, name)),
    *((module, name) for module in (bz2, tarfile) for name, value in vars(module).items() if value is open),
)


@pytest.fixture
def accesses(tmp_path, monkeypatch):
    """The accesses to the file `asked`, in whose place each call gets the file `given`."""
    for owner, name in PATCHED:
        monkeypatch.setattr(owner, name, getattr(owner, name))
    monkeypatch.setitem(sys.modules["numpy.lib._datasource"]._file_openers._file_openers, None, open)
    for name in ("supports_dir_fd", "supports_fd", "supports_follow_symlinks", "supports_effective_ids"):
        monkeypatch.setattr(os, name, set(getattr(os, name)))
    monkeypatch.chdir(tmp_path)
    found = []

    def redirect(file, access, options):
        if file != "asked":
            return file
        found.append(access)
        return "given"

    patches.redirect_files(redirect)
    return found


def effect_of(mode, path):
    """What a write at the start does to an existing file that is opened in this mode."""
    path.write_text("old")
    try:
        with open("asked", mode) as file:
            file.seek(0)
            file.write(b"N" if "b" in mode else "N")
    except FileExistsError:
        return Access.CREATE
    except io.UnsupportedOperation:
        return Access.READ
    return {"N": Access.REPLACE, "Nld": Access.UPDATE, "oldN": Access.APPEND}[path.read_text()]


def test_each_mode_of_open_counts_as_what_it_does_to_a_file(accesses, tmp_path):
    effects = [effect_of(mode, tmp_path / "given") for mode in MODES]
    assert dict(zip(MODES, accesses, strict=True)) == dict(zip(MODES, effects, strict=True))
    assert set(effects) == set(Access) - {Access.LOOK} and not (tmp_path / "asked").exists()


def test_a_native_writer_replaces_its_file_and_a_native_reader_reads_it(accesses, tmp_path):
    tensors = {"one": torch.ones(1)}
    torch.save(tensors, "asked")
    assert torch.load(f="asked") == tensors
    safetensors.torch.save_file(tensors, filename="asked")
    assert safetensors.torch.load_file("asked") == tensors
    assert accesses == [Access.REPLACE, Access.READ] * 2 and not (tmp_path / "asked").exists()


def _save_without_torchscript(folder):
    vars(torch.jit).pop("load", None)
    patches.redirect_files(lambda file, access, options: folder / "given" if file == "asked" else file)
    torch.save(1, "asked")


@pytest.mark.slow
def test_files_are_redirected_with_a_pytorch_that_has_no_torchscript(tmp_path):
    assert Fork(_save_without_torchscript, tmp_path).join(90) == 0
    assert torch.load(tmp_path / "given") == 1


def _description(function):
    try:
        signature = signature_of(function)
    except ValueError:
        signature = None
    abilities = {name for name in dir(os) if name.startswith("supports_") and name != "supports_bytes_environ"}
    binds = inspect.ismethod(type("Holder", (), {"function": function})().function)
    kind = binds, inspect.isclass(function), inspect.isroutine(function)
    return (
        function.__name__,
        function.__doc__,
        signature,
        kind,
        {function in getattr(os, one) and one for one in abilities},
    )


def _compare_with_the_originals(folder):
    owners = {os, shutil, fcntl, Path, *(owner for owner, _ in PATCHED)}
    before = {(owner, name): one for owner in owners for name, one in vars(owner).items() if callable(one)}
    guard.Guard(FileView(folder / "w0", folder, Writers(folder, 0))).install()

    replaced = {one: vars(owner)[name] for (owner, name), one in before.items() if vars(owner)[name] is not one}
    assert {torch.load, open, os.stat, Path.mkdir} < set(replaced.values()) and len(replaced) <= 33
    for original, function in replaced.items():
        assert pickle.loads(pickle.dumps(function)) is copy.deepcopy(function) is function
        assert _description(function) == _description(original), original
        assert all(vars(owner)[name] is function for (owner, name), one in before.items() if one is original), original

    safetensors.torch.save_file({}, folder / "empty")
    assert isinstance(safetensors.safe_open(folder / "empty", "pt"), safetensors.safe_open)


@pytest.mark.slow
def test_each_replaced_function_pickles_and_has_the_originals_aliases_and_signature(tmp_path):
    assert Fork(_compare_with_the_originals, tmp_path).join(90) == 0
