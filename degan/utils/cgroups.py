"""The limits of this process's container or job, which psutil and `os` do not report."""

from pathlib import Path

MEMBERSHIPS = Path("/proc/self/cgroup")
ROOT = Path("/sys/fs/cgroup")


def limits(controller: str, *files: str) -> list[list[int]]:
    """The numbers in these files, for each cgroup of this process, or ancestor of one, that sets such a limit."""
    found = []
    for line in _read(MEMBERSHIPS).splitlines():
        _, controllers, path = line.split(":", 2)
        # Version 1 of cgroups has a tree for each controller, and version 2 one for all.
        if controllers and controller not in controllers.split(","):
            continue
        tree = ROOT / controller if controllers else ROOT
        group = Path(path.lstrip("/"))
        for folder in (group, *group.parents):
            fields = [field for file in files for field in _read(tree / folder / file).split()]
            if fields and all(map(str.isdecimal, fields)):
                found.append(list(map(int, fields)))
    return found


def _read(file: Path) -> str:
    try:
        return file.read_text(encoding="utf-8", errors="surrogateescape")
    except OSError:
        return ""
