"""Names of any bytes: two copies of the data on different systems are the same data."""

import json
import os
import unicodedata
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from degan.data.names import normal, shown
from degan.datasets import load
from degan.errors import DataError
from tests.support.pictures import everything, folder_of, found_in, make

NAMES = [f"ä{number}é{last}.png" for number in range(12) for last in "zåa"]


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))


@given(st.binary(max_size=20))
def test_any_bytes_have_one_normal_form_and_can_be_shown(name):
    text = os.fsdecode(name)
    assert os.fsencode(text) == name
    assert normal(os.fsdecode(normal(text))) == normal(text)
    shown(text).encode("utf-8")
    assert "\n" not in shown(text) and "\r" not in shown(text)


@given(st.text(st.characters(exclude_categories=["Cs"]), max_size=10))
def test_both_forms_of_an_accent_are_one_name(name):
    forms = {normal(unicodedata.normalize(form, name)) for form in ("NFC", "NFD")}
    assert len(forms) == 1


@pytest.mark.slow
def test_a_copy_with_other_forms_of_the_accents_splits_alike(tmp_path):
    for form in ("NFC", "NFD"):
        for part in ("café", "zoo"):
            make(tmp_path / form / unicodedata.normalize(form, part), *[unicodedata.normalize(form, n) for n in NAMES])
    linux, mac = (tmp_path / form for form in ("NFC", "NFD"))
    assert sorted(os.listdir(linux)) != sorted(os.listdir(mac))
    one, other = found_in(linux), found_in(mac)
    assert one.classes == other.classes == ("café", "zoo")
    assert one.digest == other.digest
    for part in ("train", "test"):
        sources = [load(folder_of(root), 4, part) for root in (linux, mac)]
        assert (everything(sources[0]) == everything(sources[1])).all()
        assert sources[0].digest() == sources[1].digest()


def test_names_that_are_no_utf8_are_neither_a_traceback_nor_broken_text(tmp_path):
    make(tmp_path, "x/0.png", "x/1.png", "y/0.png", "y/1.png")
    root = os.fsencode(tmp_path)
    os.rename(root + b"/x/0.png", root + b"/x/caf\xe9.png")
    os.rename(root + b"/y", root + b"/\xfcber")
    os.rename(root + b"/x/1.png", root + b"/x/two\nlines.png")
    (tmp_path / os.fsdecode(b"x/\xff.npy")).touch()
    found = found_in(tmp_path)
    assert found.classes == ("x", "\\xfcber")
    assert found.left_out["suffix .npy"] == (1, "x/\\xff.npy")
    assert json.loads(found.as_json().encode("utf-8"))["classes"] == ["x", "\\xfcber"]
    assert all("\n" not in line and line.encode("utf-8") for line in found.lines())
    for part in ("train", "test"):
        assert len(everything(load(folder_of(tmp_path), 4, part))) == 2


def test_an_unreadable_picture_with_such_a_name_is_one_printable_line(tmp_path):
    make(tmp_path, "x/0.png", "x/1.png")
    Path(os.fsdecode(os.fsencode(tmp_path) + b"/x/\xe9\n.png")).write_bytes(b"no picture")
    with pytest.raises(DataError, match=r"x/\\xe9\\n.png .*\(Pillow "):
        found_in(tmp_path)


def test_two_names_that_are_the_same_in_normal_form_stop(tmp_path):
    make(tmp_path, "a/é.png", unicodedata.normalize("NFD", "a/é.png"))
    with pytest.raises(DataError, match="'é.png' .*accent"):
        found_in(tmp_path)


def test_the_hold_out_of_plain_names_is_that_of_earlier_versions(tmp_path):
    """The hash of the path relative to the root, as it was, so that a resumed run has the same parts."""
    import hashlib

    names = [f"a/{number}.png" for number in range(20)]
    make(tmp_path, *names)
    expected = sorted(names, key=lambda name: hashlib.sha256(name.encode()).digest())[:2]
    assert sorted(p.file.path for p in load(folder_of(tmp_path), 4, "test").records) == sorted(expected)
