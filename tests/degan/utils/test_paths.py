"""`~` in a path of a person: the home folder, or one line where this user has none."""

import os
import pwd
from pathlib import Path

import pytest

import degan.settings
from degan.errors import UsageError
from degan.settings.security import read_secrets
from degan.utils.paths import expand
from launch.local import plan


@pytest.fixture
def homeless(monkeypatch):
    """A user as in a container: no HOME, and no entry in the passwd file."""

    def no_entry(uid):
        raise KeyError(f"getpwuid(): uid not found: {uid}")

    monkeypatch.delenv("HOME")
    monkeypatch.delenv("DEGAN_CACHE", raising=False)
    monkeypatch.setattr(pwd, "getpwuid", no_entry)


def test_the_home_folder(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert expand("~/x", "--out") == tmp_path / "x" and expand("a/~", "--out") == Path("a/~")


def test_an_unknown_home_folder_is_one_line(homeless):
    with pytest.raises(UsageError, match="^--out: .*~/x.*HOME"):
        expand("~/x", "--out")
    with pytest.raises(UsageError, match="~nosuchuser/x"):
        expand("~nosuchuser/x", "--out")
    assert expand("/x", "--out") == Path("/x"), "no home folder is needed"


def test_every_path_of_the_settings_and_the_launcher_is_expanded_so(homeless, tmp_path):
    for name, use in (
        ("security.folder", lambda: read_secrets("~/w{worker}", 3)),
        ("--out", lambda: plan.make("smoke", "~/run")),
    ):
        with pytest.raises(UsageError, match=f"^{name}: .*HOME"):
            use()
    assert plan.make("smoke", str(tmp_path / "run"), bus="fake").out == tmp_path / "run"
    assert os.environ.get("HOME") is None and degan.settings.load("smoke").name == "smoke"
