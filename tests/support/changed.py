"""`python -m tests.support.changed [COMMIT]` prints the tests for the folders that a change touches.

The change is what differs from the point at which the branch left COMMIT (default: main), with untracked files.
"""

import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

# The tests of a folder that are not in its mirror below `tests`.
FURTHER = {
    "degan/core": ("tests/degan/modes", "tests/degan/worker", "tests/pins"),
    "degan/data": ("tests/pins",),
    "degan/features": ("tests/pins", "tests/wiring"),
    "degan/parsing": ("tests/degan/settings",),
    "degan/example_files": ("tests/examples",),
    "config": ("tests/degan/settings",),
    "deploy": ("tests/launch/cluster",),
    "README.md": ("tests/docs", "tests/test_readme.py"),
    "setup.cfg": ("tests/test_packaging.py",),
}


def select(root: Path, files: Iterable[str]) -> list[str]:
    """The test files and folders for these changed files, none of which contains another."""
    found = set()
    for file in map(Path, files):
        found |= {Path(one) for source, tests in FURTHER.items() if file.is_relative_to(source) for one in tests}
        if file.is_relative_to("tests") and file.name.startswith("test_"):
            found.add(file)
        elif file.is_relative_to("tests/support") or file == Path("tests/conftest.py"):
            found.add(Path("tests"))
        else:
            mirror = file if file.is_relative_to("tests") else "tests" / file
            nearest = next(folder for folder in mirror.parents if any((root / folder).rglob("test_*.py")))
            found |= {nearest} - {Path("tests")}
    return sorted(str(path) for path in found if (root / path).exists() and found.isdisjoint(path.parents))


def changed_files(root: Path, commit: str) -> list[str]:
    commands = (
        ["diff", "-z", "--name-only", "--no-renames", "--merge-base", commit],
        ["ls-files", "-z", "--others", "--exclude-standard"],
    )
    output = "".join(subprocess.check_output(["git", *words], cwd=root, text=True) for words in commands)
    return output.split("\0")[:-1]


if __name__ == "__main__":
    base = sys.argv[1] if sys.argv[1:] else "main"
    try:
        print(*select(Path.cwd(), changed_files(Path.cwd(), base)))
    except subprocess.CalledProcessError:
        print(f"cannot compare with {base}; name another commit with BASE=", file=sys.stderr)
        sys.exit(2)
