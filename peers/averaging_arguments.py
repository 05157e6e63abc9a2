"""Checks and converts the arguments of `peers.averaging.Averaging`. Each function raises SetupError."""

import math
import numbers
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec
import numpy as np

from peers.errors import SetupError
from peers.membership.directory import Directory, Listing
from peers.membership.enrolment import Contact, enrol
from peers.rules.outer import OuterStep
from peers.streaming import Streaming
from peers.types import MAX_SEATS, MAX_WEIGHT

# The dense codecs. The others drop so much that the average would need a step size.
CODECS = ("raw", "float16", "bfloat16", "int8", "int8_zstd")
ROUTES = ("direct", "all_reduce")
REDUCE_RULES = ("mean", "median", "trimmed_mean")
MAX_PARTS = 1024
INVALID_STATE = "`resume` is not a valid state; pass the unchanged result of `state` from the checkpoint"


def check_place(worker: int | None, urls: Sequence[str], join: str | None) -> None:
    if isinstance(urls, str):
        # The message omits the value, which may contain a password.
        raise SetupError("`urls` must be a list with each worker's Redis URL, not a single string")
    if join is None and worker not in range(len(urls)):
        raise SetupError(
            f"`worker` must be at least 0 and less than {len(urls)}, the length of `urls`, but is {worker!r}"
        )


def check_values(values: Any, module: Any, codec: str) -> None:
    if values is None and module is None:
        raise SetupError("there is nothing to average: pass a network as `module`, or an array as `values`")
    if values is not None and module is not None:
        raise SetupError("`values` and `module` are both given; pass only one of them")
    if codec not in CODECS:
        raise SetupError(f"`codec` must be one of {', '.join(CODECS)}, but is {codec!r}")


def check_route(
    route: str, graph: str, weight: float, reduce: str, byzantine: int, slack: int, workers: int, is_stream: bool
) -> None:
    """Raises SetupError: the arguments are invalid, or do not fit the route."""
    if route not in ROUTES:
        raise SetupError(f"`route` must be one of {', '.join(ROUTES)}, but is {route!r}")
    if reduce not in REDUCE_RULES:
        raise SetupError(f"`reduce` must be one of {', '.join(REDUCE_RULES)}, but is {reduce!r}")
    if not isinstance(weight, numbers.Real) or not 0 < float(weight) <= MAX_WEIGHT:
        raise SetupError(f"`weight` must be a positive number, but is {weight!r}")
    if route == "direct" and not is_stream:
        if weight != 1 or reduce != "mean":
            raise SetupError(f"`{'weight' if weight != 1 else 'reduce'}` needs route='all_reduce'; add that")
        return

    what = "a streaming exchange" if is_stream else "route='all_reduce'"
    if graph != "complete":
        raise SetupError(f"{what} averages all workers, but `graph` is {graph!r}; remove one of them")
    if not isinstance(slack, int) or slack < 0:
        raise SetupError(f"{what} needs a `slack` of 0 or more rounds, but it is {slack!r}")
    if reduce != "mean" and weight != 1:
        raise SetupError(f"with `reduce` {reduce} all workers count the same; remove `weight`")
    if reduce == "trimmed_mean" and not (isinstance(byzantine, int) and 0 <= 2 * byzantine < workers):
        raise SetupError(f"`byzantine` must be less than half of the {workers} workers, but is {byzantine!r}")


def streaming_of(size: int, parts: Any, outer_lr: Any, outer_momentum: Any, seconds: Any) -> Streaming | None:
    """The stream of `size` values that these arguments ask for; None if all are None."""
    if parts is outer_lr is outer_momentum is seconds is None:
        return None
    parts = 1 if parts is None else parts
    if type(parts) is not int or not 1 <= parts <= min(size, MAX_PARTS):
        raise SetupError(f"`parts` must be a whole number from 1 to {min(size, MAX_PARTS)}, but is {parts!r}")
    for name, value in (("outer_lr", outer_lr), ("seconds", seconds)):
        if value is not None and not (isinstance(value, numbers.Real) and 0 < float(value) < math.inf):
            raise SetupError(f"`{name}` must be a positive number, but is {value!r}")
    if outer_momentum is not None and not (isinstance(outer_momentum, numbers.Real) and 0 <= float(outer_momentum) < 1):
        raise SetupError(f"`outer_momentum` must be at least 0 and less than 1, but is {outer_momentum!r}")
    return Streaming(parts, OuterStep(float(outer_lr or 1), float(outer_momentum or 0)), seconds and float(seconds))


def check_work(work: Any, weight: float, streaming: Streaming | None) -> None:
    if streaming is None:
        raise SetupError("`work` needs a streaming exchange; pass `parts` to Averaging, or leave it out")
    if not isinstance(work, numbers.Real) or not 0 <= float(work) * weight <= MAX_WEIGHT / MAX_PARTS:
        raise SetupError(f"`work` must be a number of at least 0, but is {work!r}")


def check_share(route: str, share: float) -> None:
    if not isinstance(share, numbers.Real) or not 0 <= float(share) <= MAX_WEIGHT:
        raise SetupError(f"`share` must be a number of at least 0, but is {share!r}")
    if route == "direct" and share != 1:
        raise SetupError("`share` needs route='all_reduce'; add that")


def check_divergence_limit(limit: Any) -> None:
    if not isinstance(limit, numbers.Real) or not (float(limit) == 0 or 1 < float(limit) < math.inf):
        raise SetupError(f"`divergence_limit` must be a number above 1, or 0 for no check, but is {limit!r}")


def check_open_run(graph: str, urls: Sequence[str], max_workers: int | None, join: str | None) -> None:
    if graph != "complete":
        raise SetupError(f"a new worker has no place on the `graph` {graph!r}; leave that out")
    if join is not None and (not isinstance(join, str) or len(urls) > 1):
        raise SetupError("`join` must be the URL of one member's Redis, and `urls` this worker's own, or empty")
    if max_workers is not None and not (isinstance(max_workers, int) and len(urls) <= max_workers <= MAX_SEATS):
        raise SetupError(f"`max_workers` must be from {len(urls)} (`urls`) to {MAX_SEATS}, but is {max_workers!r}")


def find_place(
    worker: int | None,
    urls: Sequence[str],
    max_workers: int | None,
    contact: Contact | None,
    state: Mapping[str, Any] | None,
    log: Callable[[str], None],
) -> tuple[int, Directory]:
    """This worker's number, and the directory of a run that takes new workers. Raises SetupError."""
    saved = None
    if state is not None and "directory" in state:
        try:
            saved = msgspec.json.decode(state["directory"], type=Listing)
            worker = int(state["worker"]) if worker is None else worker
        except msgspec.MsgspecError, KeyError, TypeError, ValueError:
            raise SetupError(INVALID_STATE) from None
    if contact is not None:
        return enrol(contact, log, worker, saved)
    assert worker is not None and max_workers is not None, "a planned worker has both"
    return worker, Directory(urls, max_workers, saved.newcomers if saved else ())


def to_float32(values: Any) -> np.ndarray:
    try:
        array = np.array(values, np.float32)
    except (TypeError, ValueError, RuntimeError) as error:
        raise SetupError(
            f"`values` is not an array of numbers ({error}); pass a network or tensors as `module`"
        ) from None
    if not array.size:
        raise SetupError("`values` is empty, so there is nothing to average; pass at least one number")
    return array


def parse_saved_rounds(state: Mapping[str, Any] | None) -> list[int]:
    """Return the checkpointed rounds in ascending order; empty for a fresh start."""
    if state is None:
        return []
    rounds = state.get("rounds") if isinstance(state, Mapping) else None
    if not isinstance(rounds, list) or not rounds or not all(isinstance(round, int) and round >= 0 for round in rounds):
        raise SetupError(INVALID_STATE)
    return sorted(rounds)


def parse_shared(state: Mapping[str, Any] | None, size: int) -> dict[str, np.ndarray]:
    """Return the vectors of a stream in a valid state; empty if it has none."""
    try:
        saved = {} if state is None else state.get("shared", {})
        arrays = {name: one.cpu() if hasattr(one, "cpu") else one for name, one in saved.items()}
        return {name: np.asarray(one, np.float32).reshape(size) for name, one in arrays.items()}
    except AttributeError, TypeError, ValueError:
        raise SetupError(INVALID_STATE) from None


def parse_sound_magnitude(state: Mapping[str, Any] | None) -> float | None:
    """If the weights were ruined when the state was saved, their magnitude before that."""
    magnitude = None if state is None else state.get("sound_magnitude")
    if magnitude is not None and not (isinstance(magnitude, int | float) and 0 <= magnitude < math.inf):
        raise SetupError(INVALID_STATE)
    return magnitude
