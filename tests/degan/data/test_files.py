"""Files that several processes want at once: whole writes, one holder of a lock, and their place."""

import hashlib
import os
import pwd
import stat
from pathlib import Path

import pytest
import torch

from degan.errors import CacheError, UsageError
from degan.utils.atomic import write_atomically
from degan.utils.cache import locked, save_tensors
from degan.utils.content_digests import sha256_of_file
from degan.utils.paths import cache_folder


def test_a_file_is_as_before_until_all_of_it_is_written(tmp_path):
    path = tmp_path / "file"
    path.write_text("old")

    def write(temporary: Path) -> None:
        assert temporary.parent == tmp_path and temporary != path
        temporary.write_text("new")
        assert path.read_text() == "old"

    def fail(temporary: Path) -> None:
        temporary.write_text("half")
        raise OSError("full")

    with pytest.raises(OSError, match="full"):
        write_atomically(path, fail)
    assert path.read_text() == "old" and list(tmp_path.iterdir()) == [path]
    write_atomically(path, write)
    assert path.read_text() == "new" and list(tmp_path.iterdir()) == [path]


def test_a_lock_is_held_by_one_and_free_afterwards(tmp_path):
    with locked(tmp_path / "lock", 0.0, "first"):
        message = r"another process holds .*lock \(second\) for more than 0 s"
        with pytest.raises(CacheError, match=message), locked(tmp_path / "lock", 0.0, "second"):
            pass
    with pytest.raises(KeyError), locked(tmp_path / "lock", 0.0, "third"):
        raise KeyError
    with locked(tmp_path / "lock", 0.0, "fourth"):
        pass


def test_the_cache_lies_in_the_folder_of_the_environment_or_at_home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("DEGAN_CACHE", "~/other")
    assert cache_folder("a") == tmp_path / "home" / "other" / "a"
    monkeypatch.delenv("DEGAN_CACHE")
    assert cache_folder("a") == tmp_path / "home" / ".cache" / "degan" / "a"
    assert cache_folder("a").is_dir()


def test_without_a_home_folder_the_cache_needs_the_variable(tmp_path, monkeypatch):
    def no_entry(uid):
        raise KeyError(uid)

    monkeypatch.delenv("HOME")
    monkeypatch.delenv("DEGAN_CACHE", raising=False)
    monkeypatch.setattr(pwd, "getpwuid", no_entry)
    with pytest.raises(UsageError, match=r"^DEGAN_CACHE: .*~/\.cache/degan.*HOME"):
        cache_folder("a")
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path))
    assert cache_folder("a") == tmp_path / "a"


@pytest.mark.parametrize("umask", [0o022, 0o027, 0o002, 0o077])
def test_files_are_readable_as_the_umask_has_it(tmp_path, umask):
    before = os.umask(umask)
    try:
        write_atomically(tmp_path / "whole", lambda path: path.write_text("x"))
        save_tensors(tmp_path / "tensors", {"a": torch.arange(3)}, {"b": "c"})
        write_atomically(tmp_path / "both", lambda path: save_tensors(path, {}))
    finally:
        os.umask(before)
    assert {path.name: stat.S_IMODE(path.stat().st_mode) for path in tmp_path.iterdir()} == dict.fromkeys(
        ("whole", "tensors", "both"), 0o666 & ~umask
    )


def test_the_sum_of_a_file_is_that_of_all_its_bytes(tmp_path):
    raw = bytes(range(256)) * 9000
    (tmp_path / "file").write_bytes(raw)
    assert sha256_of_file(tmp_path / "file") == hashlib.sha256(raw).hexdigest()
