"""State that `peers.averaging.Averaging` does not average, but copies from a helper to a worker that joins.

A fresh optimiser has no state, so a joiner cannot know the sizes. The helper posts the state on a board of its own, and
names its size in the metadata that accompanies the values. The format is MessagePack with tagged containers, and with
the raw bytes of arrays and tensors. Nothing is unpickled, and torch is used only if the user has imported it.
"""

from collections import Counter
from collections.abc import Mapping
from typing import Any

import msgpack
import numpy as np

from peers import user_torch
from peers.board import Board
from peers.bus.interface import Bus
from peers.bus.states import state_layout
from peers.codecs.octets import Octets, to_floats, to_octets
from peers.errors import MessageError, SetupError
from peers.vectors.tensors import copyable

NAME = "carry"
# A state may have `BASE_BYTES`, plus `MAX_FACTOR` times the size of the values and of the carried state at the start.
BASE_BYTES, MAX_FACTOR = 2**26, 8
# Less than the 4 GiB of one MessagePack field.
PIECE_BYTES = 2**30
SEQUENCES: dict[str, type] = {"list": list, "tuple": tuple, "set": set}


class Carry:
    """The user's `carry`: a dict or list of tensors, arrays, and objects with `state_dict` and `load_state_dict`.

    Args:
        values_bytes: the size of the averaged values.

    Raises:
        SetupError: an item cannot be carried.
    """

    def __init__(self, items: Any, values_bytes: int):
        self._items = items
        self._max_bytes = BASE_BYTES + MAX_FACTOR * (values_bytes + len(self._pack()))
        self._board: Board | None = None
        self._posts = 0

    def describe(self) -> list[str]:
        """What must be equal at all workers."""
        named = sorted(_named(self._items).items())
        return [f"{name}: {tuple(item.shape) if _is_array(item) else type(item).__name__}" for name, item in named]

    def _pack(self) -> bytes:
        states = {}
        for name, state in states_of(self._items).items():
            try:
                states[name] = _encode(state)
            except TypeError as error:
                raise SetupError(f"`carry`: {name} {error}") from None
        return bytes(msgpack.packb(states))

    def offer(self, bus: Bus) -> dict[str, Any]:
        """Post the present state, and return the metadata with which a joiner finds it. Raises as `Bus.post`."""
        if not self._items:
            return {}
        octets = np.frombuffer(self._pack(), np.uint8)
        self._board = _board(bus, octets.size)
        self._board.posts, self._posts = self._posts, self._posts + 1
        self._board.post({}, {NAME: to_floats(octets)})
        return {NAME: [bus.worker, bus.incarnation, octets.size]}

    def withdraw(self, bus: Bus) -> None:
        """Free this worker's Redis, once no joiner needs the state. Raises as `Bus.delete_board`."""
        if self._board is not None:
            self._board = None
            bus.delete_board(NAME)

    def take(self, bus: Bus, facts: Mapping[str, Any]) -> None:
        """Fetch a helper's state, and load it in place.

        Raises:
            SetupError: it is too large.
            BusError, MessageError, KeyError, TypeError, ValueError: it is missing or invalid.
        """
        if not self._items:
            return
        helper, incarnation, size_bytes = facts[NAME]
        if size_bytes > self._max_bytes:
            raise SetupError(
                f"`carry` has grown to {size_bytes:,} bytes at worker {helper}, and the limit is {self._max_bytes:,}; "
                "carry less, or allocate the state before the start"
            )
        post = _board(bus, size_bytes).fetch(helper, incarnation)
        if post is None:
            raise MessageError("missing", f"worker {helper} no longer has the state of `carry`")

        packed = msgpack.unpackb(to_octets(post.vectors.pop(NAME))[:size_bytes], max_ext_len=0)
        try:
            load_states(self._items, {name: _decode(packed.pop(name)) for name in _named(self._items)})
        except (RuntimeError, AttributeError) as error:
            raise ValueError(f"`carry`: {error}") from None


def _named(items: Any) -> dict[str, Any]:
    """Looked up on every call, because the user may replace an item of the container."""
    if not isinstance(items, Mapping | list | tuple):
        raise SetupError(f"`carry` must be a dict or a list, but is of type {type(items).__name__}; put it in one")
    pairs = items.items() if isinstance(items, Mapping) else enumerate(items)
    return {str(name): item for name, item in pairs}


def states_of(items: Any) -> dict[str, Any]:
    """The state of each item, by name. Raises SetupError."""
    states = {}
    for name, item in _named(items).items():
        if not _is_array(item) and not (hasattr(item, "state_dict") and hasattr(item, "load_state_dict")):
            raise SetupError(
                f"`carry`: {name} is of type {type(item).__name__}; pass a tensor, an array, or an object with "
                "state_dict and load_state_dict"
            )
        states[name] = item if _is_array(item) else item.state_dict()
    return states


def load_states(items: Any, states: Mapping[str, Any]) -> None:
    for name, item in _named(items).items():
        if isinstance(item, np.ndarray):
            np.copyto(item, states[name])
        elif _is_array(item):
            item.detach().copy_(copyable(states[name], item))
        else:
            item.load_state_dict(states[name])


def pack(value: Any) -> bytes:
    return bytes(msgpack.packb(_encode(value)))


def unpack(data: bytes | bytearray) -> Any:
    return _decode(msgpack.unpackb(data, max_ext_len=0))


def _board(bus: Bus, size_bytes: int) -> Board:
    # Two posts are kept, for a joiner that still reads when the next one is served.
    return Board(bus, NAME, state_layout(b"carrying", {NAME: -(-size_bytes // 3)}, Octets()), kept=2)


def _is_array(value: Any) -> bool:
    return isinstance(value, np.ndarray) or (user_torch.is_imported() and user_torch.module().is_tensor(value))


def _encode(value: Any) -> Any:
    """Plain values stay, and any other becomes a list that begins with its kind. Raises TypeError."""
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, int) and value.bit_length() > 63:
        return ["int", hex(value)]
    if value is None or isinstance(value, str | bytes | int | float):
        return value

    if isinstance(value, Mapping):
        pairs = [[_encode(key), _encode(one)] for key, one in value.items()]
        return ["counter" if isinstance(value, Counter) else "dict", pairs]
    for kind, sequence in SEQUENCES.items():
        if isinstance(value, sequence):
            return [kind, [_encode(one) for one in value]]  # type: ignore[attr-defined]

    if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":
        octets = np.ascontiguousarray(value).reshape(-1).view(np.uint8)
        pieces = [octets[start : start + PIECE_BYTES].data for start in range(0, octets.size, PIECE_BYTES)]
        return ["array", value.dtype.str, value.shape, pieces]
    if _is_array(value) and not isinstance(value, np.ndarray) and not value.is_sparse:
        octets = value.detach().cpu().contiguous().reshape(-1).view(user_torch.module().uint8).numpy()
        return ["tensor", str(value.dtype).removeprefix("torch."), tuple(value.shape), _encode(octets)]
    raise TypeError(f"has a {type(value).__name__}; only dense tensors, numbers, text, lists and dicts can be carried")


def _decode(value: Any) -> Any:
    """The inverse of `_encode`. It allocates no more than the bytes that have arrived."""
    match value:
        case ["int", digits]:
            return int(digits, 16)
        case ["dict" | "counter" as kind, pairs]:
            mapping = {_decode(key): _decode(one) for key, one in pairs}
            return Counter(mapping) if kind == "counter" else mapping
        case ["array", dtype, shape, pieces]:
            return np.frombuffer(bytearray().join(pieces), dtype).reshape(shape)
        case ["tensor", name, shape, octets]:
            torch = user_torch.module()
            dtype, flat = vars(torch)[name], torch.from_numpy(_decode(octets))
            return (flat.view(dtype) if len(flat) else torch.empty(0, dtype=dtype)).reshape(shape)
        case [kind, values]:
            return SEQUENCES[kind](map(_decode, values))
    return value
