"""Records the kernels of a function, and replays them. No other module knows how a device does that.

Source: PyTorch's notes on CUDA graphs (CUDA semantics).
"""

import contextlib
import functools
import gc
from collections.abc import Callable, Iterator
from typing import Any

import torch

# Takes a function; returns its result, and a function that computes that result again in the same tensors.
Recorder = Callable[[Callable[[], Any], torch.device], tuple[Any, Callable[[], None]]]


def record(function: Callable[[], Any], device: torch.device) -> tuple[Any, Callable[[], None]]:
    """A `Recorder`. The function must have run in `warming_up`. Raises RuntimeError: it waits for the device."""
    torch.cuda.synchronize(device)
    # The graph has its own memory, so it cannot reuse what the eager steps have cached.
    torch.cuda.empty_cache()
    try:
        return _capture(function, device)
    except RuntimeError:
        # After a failed capture, torch's random generator refuses to draw until a capture has succeeded.
        _capture(lambda: torch.zeros(1, device=device), device)
        raise


@contextlib.contextmanager
def warming_up(device: torch.device) -> Iterator[None]:
    """A context for the eager steps before a capture, which run on its stream.

    Libraries allocate a workspace for each stream at its first use, and ROCm hangs if that is during a capture.
    """
    if device.type != "cuda":
        yield
        return
    current, stream = torch.cuda.current_stream(device), _stream(device)
    stream.wait_stream(current)
    try:
        with torch.cuda.stream(stream):
            yield
    finally:
        current.wait_stream(stream)


def _capture(function: Callable[[], Any], device: torch.device) -> tuple[Any, Callable[[], None]]:
    graph = torch.cuda.CUDAGraph()
    # A collection could free an earlier graph, which CUDA forbids during a capture.
    was_collecting = gc.isenabled()
    gc.disable()
    try:
        # `torch.cuda.graph` would stay on its stream after a failure.
        with torch.cuda.stream(_stream(device)):
            # The exchange's threads copy meanwhile.
            graph.capture_begin(capture_error_mode="thread_local")
            try:
                result = function()
            finally:
                graph.capture_end()
    finally:
        if was_collecting:
            gc.enable()
    return result, graph.replay


@functools.cache
def _stream(device: torch.device) -> torch.cuda.Stream:
    """The stream of all captures, because cuBLAS keeps a workspace for each stream.

    torch hands out its streams in turn, and the exchange's copies take those of the normal priority.
    """
    return torch.cuda.Stream(device, priority=-1)


# By the type of the device.
RECORDERS: dict[str, Recorder] = {"cuda": record}
