"""`make test-changed` selects the tests of the folders that a change touches."""

import subprocess
from pathlib import Path

import pytest

from tests.support.changed import FURTHER, changed_files, select

ROOT = Path(__file__).resolve().parents[2]


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (["peers/codecs/half.py"], ["tests/peers/codecs"]),
        (["peers/bus/redis/client.py", "docs/gans.md"], ["tests/docs", "tests/peers/bus"]),
        (["peers/codecs/half.py", "peers/averaging.py"], ["tests/peers"]),
        (["degan/data/folder/tree.py"], ["tests/degan/data", "tests/pins"]),
        (["tests/test_readme.py", "tests/test_deleted.py", "LICENSE"], ["tests/test_readme.py"]),
        (["tests/support/clinics.py", "peers/codecs/half.py"], ["tests"]),
        ([], []),
    ],
)
def test_a_change_selects_the_nearest_tests(files, expected):
    assert select(ROOT, files) == expected


def test_the_further_tests_exist():
    assert [path for source, tests in FURTHER.items() for path in (source, *tests) if not (ROOT / path).exists()] == []


@pytest.mark.slow
def test_commits_edits_and_new_files_are_changes(tmp_path):
    def git(*words):
        subprocess.run(["git", "-c", "user.name=a", "-c", "user.email=a@example.org", *words], cwd=tmp_path, check=True)

    for name in ("same", "moved", "edited"):
        (tmp_path / name).write_text(name)
    git("init", "-q", "-b", "main")
    git("add", ".")
    git("commit", "-qm", "first")
    git("checkout", "-qb", "work")
    git("mv", "moved", "there")
    git("commit", "-qm", "second")
    for name in ("edited", "new é"):
        (tmp_path / name).write_text("other")

    assert sorted(changed_files(tmp_path, "main")) == ["edited", "moved", "new é", "there"]
