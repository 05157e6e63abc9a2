"""A script's second run finds the inputs of its first, and neither sees nor changes its results."""

from __future__ import annotations

import os
import shutil
import tempfile
from pathlib import Path

import pytest
import safetensors.torch
import torch

from degan.features.script import own_files
from degan.features.script.files import mirroring
from tests.support.forks import Fork


def write(path: Path, is_old: bool = True) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("first")
    os.utime(path, (10, 10) if is_old else (30, 30))


def files_in(folder: Path) -> set[str]:
    walk = os.walk(folder, followlinks=True)
    return {str(Path(home, name).relative_to(folder)) for home, _, names in walk for name in names}


def test_the_new_folder_has_the_inputs_and_none_of_the_results(tmp_path):
    write(tmp_path / "beside.csv")
    tmp_path /= "project"
    inputs = {"train.py", "lists/train.csv", "out/notes.txt", "data/new.png"}
    for name in (*inputs, "runs/a/experiment.yaml"):
        write(tmp_path / name, is_old=name != "data/new.png")
    for name in ("model.pt", "out/deep/last.ckpt"):
        write(tmp_path / name, is_old=False)
    os.utime(tmp_path / "lists", (10, 10))
    work = tmp_path / "runs/a/w0/alone/files"

    mirroring.mirror(tmp_path, work, 20, {tmp_path / "data"}, tmp_path / "runs/a")
    assert files_in(work) == inputs and (work / "../beside.csv").exists()
    (work / "out/deep/last.ckpt").write_text("second")
    mirroring.unlink_inputs(work.parent)
    assert files_in(work.parent) == {"files/out/deep/last.ckpt"}
    assert all((tmp_path / name).read_text() == "first" for name in (*inputs, "out/deep/last.ckpt"))


def _overwrite(old: Path, work: Path) -> None:
    os.chdir(work)
    own_files.FileGuard(work).install()
    torch.save(torch.ones(1), old / "saved")
    assert torch.load(old / "saved").item() == 1
    safetensors.torch.save_file({"a": torch.ones(1)}, old / "safe")
    (old / "text").write_text("second")
    Path("link").write_text("second")
    with open(old / "log", "a") as log:
        log.write(" second")
    assert (old / "log").read_text() == "first second"
    with tempfile.NamedTemporaryFile(dir=old, delete=False) as new:
        new.write(b"second")
    os.replace(new.name, old / "renamed")

    for change in (os.remove, lambda path: os.open(path, os.O_WRONLY), lambda path: shutil.rmtree(path.parent)):
        with pytest.raises(PermissionError, match="relative path"):
            change(old / "inner" / "file")


def test_no_older_file_is_changed_by_its_absolute_path(tmp_path):
    old, work = tmp_path / "old", tmp_path / "work"
    names = {"saved", "safe", "text", "log", "renamed", "linked", "inner/file"}
    for name in names:
        write(old / name)
    work.mkdir()
    (work / "link").symlink_to(old / "linked")

    assert Fork(_overwrite, old, work).join(90) == 0
    assert {name: (old / name).read_text() for name in files_in(old)} == dict.fromkeys(names, "first")
    assert files_in(work / own_files.ELSEWHERE / old.relative_to("/")) == names - {"inner/file"}
