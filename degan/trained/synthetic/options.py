"""How samples are drawn, for `degan generate` and `Run.generate`. It needs no torch, so a mistake is reported fast."""

import importlib.util
import itertools
import os
import re
from collections.abc import Iterable
from numbers import Integral, Real
from pathlib import Path
from typing import Any, NamedTuple

from degan.errors import UsageError
from degan.utils.installing import install_command

# The default numbers of samples and of interpolations.
COUNT, PATH_COUNT = 64, 8
_MAX_INTEGER = 2**63 - 1
# Far beyond any use, and far below an overflow in the generator.
MAX_TRUNCATION = 100
# NumPy's largest seed; and the most seeds, whose latents are all in memory.
MAX_SEED, MAX_SEEDS = 2**32 - 1, 100_000
# Browsers slow a GIF down if its frames are shorter than 20 ms.
MIN_FPS, MAX_FPS, MAX_GIF_FPS = 0.1, 120, 50
# How a message spells an option's name and value.
COMMAND, PYTHON = "--{} {}", "{}={!r}"
_SEED_RANGE = re.compile(r"\s*([0-9]{1,20})\s*(?:-\s*([0-9]{1,20})\s*)?")


class DrawOptions(NamedTuple):
    """See `degan.api.Run.generate`."""

    count_given: int | None = None
    seed: int = 0
    truncation: float = 1.0
    interpolate: int | None = None
    as_8_bits: bool = False
    seeds: tuple[int, ...] = ()
    latents: Any = None
    spelling: str = COMMAND
    time_lapse: bool = False
    fps: float | None = None
    no_bars: bool = False

    @property
    def is_sequence(self) -> bool:
        """Whether the samples are the frames of paths."""
        return self.interpolate is not None or self.time_lapse

    @property
    def draws(self) -> int:
        """The number of random samples, or of random paths."""
        default = PATH_COUNT if self.is_sequence else COUNT
        return default if self.count_given is None else self.count_given

    @property
    def is_chosen(self) -> bool:
        """Whether the user has chosen each latent."""
        return bool(self.seeds) or self.latents is not None

    @property
    def latents_file(self) -> str:
        """The path in `latents`; "" if they are arrays, or missing."""
        return str(self.latents) if isinstance(self.latents, str | os.PathLike) else ""

    def name(self, option: str) -> str:
        """An option's name in a message."""
        return f"--{option.replace('_', '-')}" if self.spelling == COMMAND else f"{option}="

    def check(self) -> None:
        """Raise UsageError for a value that is out of range, or for options that exclude each other."""
        integers = [("count", self.draws, 1), ("seed", self.seed, 0)]
        integers += [] if self.interpolate is None else [("interpolate", self.interpolate, 2)]
        for name, value, least in integers:
            if not (isinstance(value, Integral) and least <= value <= _MAX_INTEGER):
                raise UsageError(f"{self.spelling.format(name, value)}: expected {least} to {_MAX_INTEGER}")
        if not (isinstance(self.truncation, Real) and 0 <= self.truncation <= MAX_TRUNCATION):
            given = self.spelling.format("truncation", self.truncation)
            raise UsageError(f"{given}: expected a factor from 0 to {MAX_TRUNCATION}, such as 0.7; 1 changes nothing")

        if self.fps is not None and not (isinstance(self.fps, Real) and MIN_FPS <= self.fps <= MAX_FPS):
            raise UsageError(
                f"{self.spelling.format('fps', self.fps)}: expected {MIN_FPS} to {MAX_FPS} frames a second"
            )
        if self.time_lapse and self.interpolate is not None:
            names = [self.name("time_lapse"), self.name("interpolate")]
            raise UsageError(f"{names[0]} keeps the latents fixed, and {names[1]} moves them; leave one of them out")

        is_given = {
            "seeds": bool(self.seeds),
            "latents": self.latents is not None,
            "count": self.count_given is not None,
            "seed": self.seed != 0,
        }
        names = [self.name(name) for name in is_given if is_given[name]]
        if self.is_chosen and len(names) > 1:
            raise UsageError(f"{names[0]} chooses the samples, and so does {names[1]}; leave one of them out")

    def output_kind(self, out: str | None) -> str:
        """The output that a path asks for: png, npz, animation or folder; "" for None. Raises UsageError."""
        where = self.spelling.format("out", out)
        kind = "" if out is None else _output_kind(out, where)
        if self.fps is not None and kind != "animation":
            raise UsageError(f"{self.name('fps')} needs an animation; write FILE.gif, .webp or .mp4, or leave it out")
        if out is None:
            return kind
        if kind == "animation" and not self.is_sequence:
            either = f"{self.name('interpolate')} or {self.name('time_lapse')}"
            raise UsageError(f"{where} is an animation; add {either}, or use FILE.png for a grid")
        if (self.fps or 0) > MAX_GIF_FPS and out.lower().endswith(".gif"):
            raise UsageError(
                f"{where} shows at most {MAX_GIF_FPS} frames a second; lower {self.name('fps')}, or use .webp"
            )
        if kind == "animation" and out.lower().endswith(".mp4") and importlib.util.find_spec("av") is None:
            raise UsageError(f"{where} needs PyAV; run {install_command('video')}, or use FILE.gif or FILE.webp")
        if kind == "folder" and not self.is_sequence and len(set(self.seeds)) < len(self.seeds):
            raise UsageError(f"{self.name('seeds')} repeats a seed, and a file is named by its seed; list each once")
        if self.latents_file and Path(self.latents_file).expanduser().resolve() == Path(out).resolve():
            raise UsageError(f"{where} would overwrite the latents; choose another name")
        return kind


def parse_seeds(seeds: object, spelling: str) -> tuple[int, ...]:
    """Read "1,5,9-12", an integer or several; None gives no seeds. Raises UsageError."""
    if seeds is None:
        return ()
    values: Iterable[Any] = [seeds]
    if isinstance(seeds, str):
        values = itertools.chain.from_iterable(map(_parse_range, seeds.split(",")))
    elif hasattr(seeds, "tolist"):
        return parse_seeds(seeds.tolist(), spelling)
    elif isinstance(seeds, Iterable):
        values = seeds

    found = list(itertools.islice(values, MAX_SEEDS + 1))
    where = spelling.format("seeds", seeds)[:80]
    if not found or not all(isinstance(one, Integral) and 0 <= int(one) <= MAX_SEED for one in found):
        raise UsageError(f"{where}: expected seeds from 0 to {MAX_SEED} and rising ranges, such as 1,5,9-12")
    if len(found) > MAX_SEEDS:
        raise UsageError(f"{where}: expected at most {MAX_SEEDS:,} seeds; draw them in parts")
    return tuple(map(int, found))


def _parse_range(text: str) -> Iterable[int | str]:
    """The seeds of "5" or "9-12"; else the text itself."""
    if (match := _SEED_RANGE.fullmatch(text)) is None:
        return [text]
    return range(int(match[1]), int(match[2] or match[1]) + 1) or [text]


def _output_kind(out: str, where: str) -> str:
    path = Path(out)
    if out.endswith("/") or (out and path.is_dir()):
        return "folder"
    suffix = path.suffix.lower().removeprefix(".")
    if suffix in ("", "png", "npz") and path.name:
        return suffix or "folder"
    if suffix in ("gif", "webp", "mp4"):
        return "animation"
    raise UsageError(
        f"{where}: expected FILE.png for one grid, FILE.npz for one array, FILE.gif, FILE.webp or FILE.mp4 for an "
        f"animation, or a folder with one image per sample, which ends with a slash: {out}/"
    )
