"""The record of the files that `degan generate` has written into a dataset, so that no run takes them for data.

The record lies in `data.root`, and has each file's path and size. So it does not apply if the samples' own folder is
the root, nor to a sample that the user has moved or replaced.
"""

import contextlib
import json
import os
from collections.abc import Iterable
from pathlib import Path

from degan.settings.schema.data import Data
from degan.utils.atomic import write_atomically
from degan.utils.paths import expand

RECORD = ".degan-generated.json"
# The reason in `LeftOut`.
GENERATED = "written by degan generate"


def record(data: Data, files: Iterable[Path]) -> None:
    """Add those of these files that lie in the data's folders to their records. Raises OSError."""
    if data.name != "folder":
        return
    roots = [expand(root, "data.root") for root in data.site_roots or [data.folder] if root]
    sizes: dict[Path, dict[str, int]] = {root: {} for root in roots}
    for file in files:
        for root in roots:
            if path := _path_in(root, file):
                sizes[root][path] = file.stat().st_size

    for root, added in sizes.items():
        if added:
            write_atomically(root / RECORD, json.dumps(read(root) | added))


def read(folder: Path) -> dict[str, int]:
    """The recorded files that are still there: their sizes, by their paths relative to the folder."""
    try:
        recorded = dict(json.loads((folder / RECORD).read_bytes()))
    except OSError, ValueError, TypeError:
        return {}

    sizes = {}
    for path, size in recorded.items():
        with contextlib.suppress(OSError, ValueError, TypeError):
            if (folder / path).stat().st_size == size:
                sizes[path] = size
    return sizes


def whole_entries(folder: Path) -> set[str]:
    """The names of the files and sub-folders of a folder that hold nothing but generated files."""
    paths = set(read(folder))
    names = set()
    for name in {Path(path).parts[0] for path in paths}:
        inside = (file for file in (folder / name).rglob("[!.]*") if file.is_file())
        if all(str(file.relative_to(folder)) in paths for file in inside):
            names.add(name)
    return names


def _path_in(root: Path, file: Path) -> str:
    """A file's path relative to the root, also through a link in the root; "" if it is outside."""
    for place in (file.parent.resolve() / file.name, Path(os.path.abspath(file))):
        for top in (root.resolve(), Path(os.path.abspath(root))):
            if top in place.parents:
                return str(place.relative_to(top))
    return ""
