"""The names in a zip file are doubted only if it declares no encoding."""

import pytest

from tests.degan.data.test_ambiguous_layouts import windows_zip
from tests.support.pictures import found_in


@pytest.mark.parametrize(("encoding", "has_unicode_path"), [("cp437", True), ("cp437", False), ("utf-8", False)])
def test_western_names_in_a_zip_from_windows(tmp_path, monkeypatch, encoding, has_unicode_path):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    found = found_in(windows_zip(tmp_path / "a", ("Bär", "Löwe"), encoding, has_unicode_path))
    assert found.classes == ("Bär", "Löwe")
    assert any("zip_encoding" in warning for warning in found.warnings) != has_unicode_path
