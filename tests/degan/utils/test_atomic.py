"""Files and folders that are whole or absent: after an error, and after a death at each file operation."""

import os
import shutil
import stat
from pathlib import Path

import pytest

from degan.utils.atomic import PRIVATE, atomic_folder, restore_backups, write_atomically
from tests.support.deaths import at_each_operation


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_a_failed_write_leaves_the_old_file_and_nothing_else(tmp_path):
    def write(temporary: Path) -> None:
        temporary.write_text("half")
        raise OSError(28, "No space left on device")

    write_atomically(tmp_path / "file", "old")
    with pytest.raises(OSError, match="No space"):
        write_atomically(tmp_path / "file", write)
    assert [(path.name, path.read_text()) for path in tmp_path.iterdir()] == [("file", "old")]


def test_an_error_names_the_file_and_the_longest_name_is_written(tmp_path):
    with pytest.raises(FileNotFoundError) as raised:
        write_atomically(tmp_path / "missing" / "file", b"")
    assert raised.value.filename == str(tmp_path / "missing" / "file")
    write_atomically(tmp_path / ("n" * 255), b"long")
    assert (tmp_path / ("n" * 255)).read_bytes() == b"long"


def test_a_private_file_is_private_from_its_first_byte_and_a_mode_holds_against_the_umask(tmp_path):
    modes = []
    before = os.umask(0)
    try:
        write_atomically(tmp_path / "key", lambda temporary: modes.append(mode_of(temporary)), mode=PRIVATE)
        os.umask(0o077)
        write_atomically(tmp_path / "certificate", "public", mode=0o644)
    finally:
        os.umask(before)
    assert [*modes, mode_of(tmp_path / "key"), mode_of(tmp_path / "certificate")] == [0o600, 0o600, 0o644]


def test_a_file_that_may_not_be_replaced_stays(tmp_path):
    write_atomically(tmp_path / "key", "first", may_replace=False)
    with pytest.raises(FileExistsError):
        write_atomically(tmp_path / "key", "second", may_replace=False)
    assert (tmp_path / "key").read_text() == "first"


def fill(path: Path, text: str, **how: bool) -> None:
    with atomic_folder(path, **how) as folder:
        (folder / "a").write_text(text)
        (folder / "b").write_text(text)


def test_a_folder_with_files_is_replaced_only_where_that_is_allowed(tmp_path):
    target = tmp_path / "parent" / "folder"
    fill(target, "old")
    with pytest.raises(OSError):
        fill(target, "new")
    assert (target / "a").read_text() == "old" and list(target.parent.iterdir()) == [target]
    fill(target, "new", may_replace=True, is_durable=True)
    assert (target / "a").read_text() == "new" and list(target.parent.iterdir()) == [target]


def test_a_folder_is_old_or_new_after_a_death_at_any_moment(tmp_path):
    target, seen = tmp_path / "parent" / "folder", set()

    def begin() -> None:
        shutil.rmtree(target.parent, ignore_errors=True)
        fill(target, "old")

    for _ in at_each_operation(begin, lambda: fill(target, "new", may_replace=True)):
        restore_backups(target.parent)
        seen.add(((target / "a").read_text(), (target / "b").read_text()))
    assert seen == {("old", "old"), ("new", "new")}
