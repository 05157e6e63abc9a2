"""Writes interpolations and time-lapses as a GIF, WebP or MP4.

A closed path has one sample in each frame. Open paths are shown side by side in a grid, forwards and then backwards,
so that they repeat without a jump. A time-lapse runs only forwards, and names the step of each frame.
"""

import importlib
import itertools
import math
from collections.abc import Iterator
from dataclasses import replace
from fractions import Fraction
from pathlib import Path

import numpy as np
from PIL import Image

from degan.errors import UsageError
from degan.storage.artifacts.captions import captioned
from degan.storage.artifacts.image_grids import PLOT_PIXELS, grid, magnification, tile_images
from degan.storage.artifacts.samples import MAX_GRID_PIXELS, SampleStream
from degan.utils.atomic import write_atomically

FRAMES_PER_S, TIME_LAPSE_FRAMES_PER_S = 25, 4
# Players blur a small video when they enlarge it, and H.264 stores colour at half the resolution.
_MIN_VIDEO_PIXELS = 256


def write_animation(path: Path, samples: SampleStream) -> None:
    """Write paths of `samples.columns` samples each, in the format of the suffix. An MP4 needs PyAV.

    Raises:
        UsageError: the animation would be too large, or Pillow lacks the format.
        OSError: the file cannot be written.
    """
    file_format = path.suffix.removeprefix(".").upper()
    is_video = file_format == "MP4"
    Image.init()
    if not is_video and file_format not in Image.SAVE_ALL:
        raise UsageError(f"--out {path}: this build of Pillow cannot write such an animation; use FILE.gif")
    is_streamed = is_video and samples.is_loop
    if not is_streamed and samples.count * _sample_pixels(samples) > MAX_GRID_PIXELS:
        other = "FILE.mp4" if samples.is_loop else "FILE.npz or a folder"
        asked = "--time-lapse" if samples.steps else f"--interpolate {samples.columns}"
        raise UsageError(
            f"{asked} gives {samples.count:,} samples, and this animation has at most "
            f"{MAX_GRID_PIXELS:,} pixels in all; draw fewer, or use {other}"
        )

    fps = samples.fps or (TIME_LAPSE_FRAMES_PER_S if samples.steps else FRAMES_PER_S)

    def write(temporary: Path) -> None:
        if is_video:
            _write_video(temporary, _frames(samples), fps)
            return
        first, *others = map(Image.fromarray, _frames(samples))
        # A GIF counts in units of 10 ms. Rounding the frames' times, and not their lengths, keeps the rate.
        unit_ms = 10 if file_format == "GIF" else 1
        times_ms = [unit_ms * round(1000 / unit_ms * number / fps) for number in range(len(others) + 2)]
        frame_ms = [end - start for start, end in itertools.pairwise(times_ms)]
        first.save(
            temporary, file_format, save_all=True, append_images=others, duration=frame_ms, loop=0, lossless=True
        )

    path.parent.mkdir(parents=True, exist_ok=True)
    write_atomically(path, write)


def _frames(samples: SampleStream) -> Iterator[np.ndarray]:
    """Yield uint8 (height, width, 3)."""

    def frame(shown: np.ndarray) -> np.ndarray:
        return tile_images(shown, _columns(len(shown))) if samples.are_images else grid(shown, 1)

    arrays = (array for array, _ in replace(samples, units=None).arrays)
    if samples.is_loop:
        yield from (frame(sample[None]) for array in arrays for sample in array)
        return

    assert samples.columns is not None, "the samples are paths"
    stacked = np.concatenate(list(arrays))
    by_frame = stacked.reshape(-1, samples.columns, *stacked.shape[1:]).swapaxes(0, 1)  # (frames, paths, *sample)
    if not samples.steps:
        yield from map(frame, [*by_frame, *by_frame[-2:0:-1]])
        return
    # All frames get the width of the longest caption.
    yield from captioned(np.stack(list(map(frame, by_frame))), [[f"step {step}"] for step in samples.steps])


def _write_video(path: Path, frames: Iterator[np.ndarray], fps: float) -> None:
    """Write H.264 in 4:2:0, which browsers and phones play. It needs even sides, so an odd one repeats its edge."""
    av = importlib.import_module("av")
    with av.open(str(path.absolute()), "w", format="mp4", options={"movflags": "+faststart"}) as container:
        stream = container.add_stream(
            "libx264", rate=Fraction(float(fps)).limit_denominator(1001), options={"crf": "16"}
        )
        stream.cctx.pix_fmt = "yuv420p"
        # PyAV converts by BT.601. Without this tag, players assume BT.709 for large frames.
        stream.cctx.colorspace = av.video.reformatter.Colorspace.ITU601
        for number, frame in enumerate(frames):
            factor = math.ceil(_MIN_VIDEO_PIXELS / max(frame.shape[:2]))
            pixels = frame.repeat(factor, axis=0).repeat(factor, axis=1)
            pixels = np.pad(pixels, [(0, pixels.shape[0] % 2), (0, pixels.shape[1] % 2), (0, 0)], mode="edge")
            if number == 0:
                stream.cctx.height, stream.cctx.width = pixels.shape[:2]
            container.mux(stream.encode(av.VideoFrame.from_ndarray(pixels, format="rgb24")))
        container.mux(stream.encode())


def _sample_pixels(samples: SampleStream) -> float:
    """One sample's share of a frame."""
    if not samples.are_images:
        paths = 1 if samples.is_loop else samples.count // (samples.columns or 1)
        return PLOT_PIXELS**2 / paths
    _, height, width = samples.shape
    factor = magnification(height, width)
    return (height * factor + 1) * (width * factor + 1)


def _columns(paths: int) -> int:
    """The columns of a nearly square grid, if possible without empty cells: 4 for 8 paths."""
    least = math.isqrt(paths - 1) + 1
    return next((columns for columns in range(least, 2 * least) if paths % columns == 0), least)
