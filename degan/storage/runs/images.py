"""The images of a run folder: which of them a page shows, and their bytes."""

import fnmatch
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from degan.storage.runs.snapshots import snapshots_of

FAKES_GLOB = "fakes*.png"
# The limit for all images of one kind together.
MAX_BYTES = 8_000_000
_PNG = b"\x89PNG\r\n\x1a\n"


class RunImage(NamedTuple):
    """A PNG of the run folder; `name` is the file name without its suffix."""

    name: str
    data: bytes

    @property
    def is_reals(self) -> bool:
        return self.name == "reals"

    @property
    def aspect(self) -> float:
        """Its width over its height, from the PNG's header."""
        width, height = (int.from_bytes(self.data[start : start + 4], "big") for start in (16, 20))
        return max(1, width) / max(1, height)

    @property
    def step(self) -> int | None:
        """The step in its name."""
        digits = re.search(r"\d+", self.name)
        return int(digits[0]) if digits else None

    @property
    def remark(self) -> str:
        """The part of its name after the step."""
        return re.sub(r"^[-_ .]+", "", re.split(r"\d+", self.name, maxsplit=1)[-1]) if self.step is not None else ""


def read_sample_grids(reals: Path, worker_dirs: Mapping[int, Path], most: int) -> tuple[list[RunImage], int]:
    """Read the real grid and the generated grids in step order; also returns the number of grids omitted.

    A run's grids are those of its first worker. If that worker is on another host, the first worker in this folder
    supplies the missing steps. The grids are thinned evenly if there are more than `most`, or if they are large.
    If snapshots were removed, only the newest grid and those with a snapshot remain, since `--step` accepts these.
    """
    fakes: dict[str, tuple[Path, str]] = {}
    for index, worker_dir in worker_dirs.items():
        fakes = {name: (worker_dir, f"-worker {index}") for name in _list_names(worker_dir, FAKES_GLOB)}
        if fakes:
            break
    fakes |= {name: (reals.parent, "") for name in _list_names(reals.parent, FAKES_GLOB)}
    names = sorted(fakes, key=_sort_key)
    snapshots = {step for home in worker_dirs.values() for step in snapshots_of(home)}
    drawable = [name for name in names[:-1] if _sort_key(name)[0] in snapshots]
    if drawable:
        names = [*drawable, names[-1]]

    keep = min(len(names), most)
    if size := sum(_size(fakes[name][0] / name) for name in _evenly_spaced(names, keep)):
        keep = min(keep, max(2, MAX_BYTES * keep // size))
    images = [RunImage("reals", read_png(reals))]
    for name in _evenly_spaced(names, keep):
        folder, remark = fakes[name]
        images.append(RunImage(name.removesuffix(".png") + remark, read_png(folder / name)))
    return [image for image in images if image.data], len(fakes) - keep


def grids_in(folder: Path) -> dict[int, Path]:
    """The sample grids that a training has saved in a folder, by step."""
    steps = {name: name.removeprefix("fakes-").removesuffix(".png") for name in _list_names(folder, FAKES_GLOB)}
    return dict(sorted((int(step), folder / name) for name, step in steps.items() if step.isdecimal()))


def newest_by_worker(worker_dirs: Mapping[int, Path], pattern: str, most: int) -> dict[int, RunImage]:
    """Each worker's newest image that matches the pattern, for as many workers as fit."""
    images = {}
    remaining_bytes = MAX_BYTES
    for index, worker_dir in list(worker_dirs.items())[:most]:
        path = _newest(worker_dir, pattern)
        if path is not None and 0 < len(data := read_png(path)) <= remaining_bytes:
            images[index] = RunImage(path.stem, data)
            remaining_bytes -= len(data)
    return images


def newest_samples(folder: Path) -> Path | None:
    """The path of the newest sample grid of the run, or else of its first worker here; no image is read."""
    worker_dirs = sorted(_list_names(folder, "w[0-9]*"), key=_sort_key)
    candidates = (
        _newest(place, FAKES_GLOB) for place in (folder, *(folder / worker_dir for worker_dir in worker_dirs))
    )
    return next(filter(None, candidates), None)


def read_png(path: Path) -> bytes:
    """The bytes of a complete PNG; empty if it is missing, truncated or too large."""
    try:
        data = path.read_bytes() if _size(path) <= MAX_BYTES else b""
    except OSError:
        return b""
    return data if data.startswith(_PNG) and b"IEND" in data[-16:] else b""


def _evenly_spaced(names: list[str], count: int) -> list[str]:
    return [names[round(place * (len(names) - 1) / max(1, count - 1))] for place in range(count)]


def _newest(folder: Path, pattern: str) -> Path | None:
    names = _list_names(folder, pattern)
    return folder / max(names, key=_sort_key) if names else None


def _list_names(folder: Path, pattern: str) -> list[str]:
    try:
        return fnmatch.filter(os.listdir(folder), pattern)
    except OSError:
        return []


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _sort_key(name: str) -> tuple[int, str]:
    step = RunImage(name, b"").step
    return (-1 if step is None else step, name.removesuffix(".png"))
