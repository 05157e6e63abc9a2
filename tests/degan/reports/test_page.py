"""A page is one whole file, whatever the name of its folder is."""

import os
from pathlib import Path

import pytest

from degan.errors import UsageError
from degan.reports.page import write_page


def test_a_name_that_is_not_utf_8_is_shown_as_its_bytes(tmp_path):
    folder = tmp_path / os.fsdecode(b"r\xff")
    folder.mkdir()
    write_page(folder / "report.html", f"<title>{folder.name} ä</title>")
    assert (folder / "report.html").read_text(encoding="utf-8") == "<title>r\\udcff ä</title>"
    assert [path.name for path in folder.iterdir()] == ["report.html"]


@pytest.mark.parametrize("name", [".", "", "..", "folder", "no/such/file.html", "file/x.html"])
def test_a_page_that_cannot_be_written_is_one_line(tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "folder").mkdir()
    (tmp_path / "file").touch()
    with pytest.raises(UsageError, match="^cannot write "):
        write_page(Path(name), "text")
    assert sorted(path.name for path in tmp_path.iterdir()) == ["file", "folder"]
