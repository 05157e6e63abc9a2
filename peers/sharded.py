"""`Averaging` for a model whose tensors are sharded over several ranks (DTensors, as in FSDP2). It imports no torch.

The first rank of the device mesh is the worker. During each call the others serve it: they gather the tensors for it,
one at a time, and receive their shards of the result.

A separate exchange for each shard would spread the memory over the ranks' hosts. But each would find its own members,
admit a joiner in its own round, and judge only a part of the weights.

Invariants: the values are those of the unsharded model. After each call all ranks have the same `Status`, or all raise.
"""

import contextlib
import datetime
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np

from peers import carry, errors, user_torch
from peers.errors import PeersError, SetupError
from peers.vectors.tensors import Tensors, copyable, float_tensors, is_sharded

# A rank that dies is noticed at once. A round may wait long for the peers, and has deadlines of its own.
TIMEOUT = datetime.timedelta(days=1)
# In a carried state, the key of what stands for a sharded tensor.
SHARDED = "sharded tensor"
# The errors that the other ranks raise too, the more special ones first.
ERRORS = (errors.DisagreementError, errors.AbsentError, SetupError, errors.BusError, errors.StalledError, PeersError)


class Status(NamedTuple):
    """The attributes of `Averaging` that all ranks have."""

    worker: int
    round: int
    peers: tuple[int, ...]
    has_joined: bool
    joint_with: tuple[int, ...]
    void_rounds: int
    sent_bytes: int
    received_bytes: int


class Ranks:
    """The ranks of one worker; all of them create this object together.

    On the first rank it also stands for the user's `carry`, with whole tensors. Methods raise PeersError if a rank is
    lost.
    """

    def __init__(self, module: Any, carried: Any):
        self._module, self._carried = module, carried
        self._torch = user_torch.module()
        self._dist = self._torch.distributed
        sharded = filter(is_sharded, float_tensors(module).values())
        # A joiner's optimiser has no state yet, so a helper names each tensor's layout by its index here.
        self._layouts = list(dict.fromkeys((one.device_mesh, one.placements) for one in sharded))
        self._mesh = max((mesh for mesh, _ in self._layouts), key=lambda mesh: mesh.size())

        ranks = self._mesh.mesh.flatten().tolist()
        self._first, self.is_first = ranks[0], ranks[0] == self._dist.get_rank()
        # On the CPU, and without the timeout of the user's group.
        is_subset = len(ranks) < self._dist.get_world_size()
        self._group = self._dist.new_group(sorted(ranks), TIMEOUT, "gloo", use_local_synchronization=is_subset)
        self._is_broken = False

    @classmethod
    def of(cls, module: Any, carried: Any) -> Ranks | None:
        """None unless the module is sharded. Raises SetupError."""
        if module is None or not any(map(is_sharded, float_tensors(module).values())):
            return None
        if carried is not None:
            carry.states_of(carried)
        return cls(module, carried)

    def describe(self) -> str:
        """What must be equal at all workers."""
        return "; ".join(f"{tuple(mesh.shape)} as {', '.join(map(str, how))}" for mesh, how in self._layouts)

    # --- one call -----------------------------------------------------------------------------

    @contextlib.contextmanager
    def leading(self, status: Callable[[], Status]) -> Iterator[None]:
        """On the first rank, while the others `follow`."""
        try:
            yield
        except Exception as error:
            kind = next((index for index, kind in enumerate(ERRORS) if isinstance(error, kind)), -1)
            with contextlib.suppress(PeersError):
                self.tell(("failed", kind, str(error)))
            raise
        self.tell(("done", status()))

    def follow(self) -> Status:
        """Serve the first rank until its call has ended. Raises its error."""
        while True:
            match self.tell():
                case ["read"]:
                    for tensor in float_tensors(self._module).values():
                        self.gather(tensor)
                case ["write"]:
                    for tensor in float_tensors(self._module).values():
                        self.write(tensor, None)
                case ["save"]:
                    self._gather_state()
                case ["load", outline]:
                    self._scatter_state(outline, None)
                case ["failed", kind, message]:
                    raise ERRORS[kind](f"rank {self._first}: {message}")
                case ["done", status]:
                    return Status(*status)
                case _:
                    raise SetupError("the ranks of this worker have made different calls; make the same on all ranks")

    # --- collectives --------------------------------------------------------------------------

    @contextlib.contextmanager
    def _together(self) -> Iterator[None]:
        if self._is_broken:
            raise PeersError("a rank of this worker has failed; start all its ranks again")
        try:
            yield
        except RuntimeError as error:
            self._is_broken = True
            raise PeersError(f"a rank of this worker has failed; start all its ranks again ({error})") from error

    def tell(self, value: Any = None) -> Any:
        """Return the first rank's value on all ranks."""
        data = bytearray(carry.pack(value))
        size = self._torch.tensor(len(data), device="cpu")
        with self._together():
            self._dist.broadcast(size, self._first, self._group)
            data = data if self.is_first else bytearray(int(size))
            self._dist.broadcast(self._torch.frombuffer(data, dtype=self._torch.uint8), self._first, self._group)
        return carry.unpack(data)

    def gather(self, tensor: Any) -> Any:
        if not is_sharded(tensor):
            return tensor
        with self._together():
            return tensor.detach().to(tensor.device_mesh.device_type).full_tensor()

    def write(self, tensor: Any, whole: Any) -> None:
        """Copy the first rank's `whole` into this rank's tensor. One that is not sharded is the same on all ranks."""
        layout = (tensor.device_mesh, tensor.placements) if is_sharded(tensor) else None
        tensor.detach().copy_(self._scatter(whole, tensor.shape, tensor.dtype, layout))

    def _scatter(self, whole: Any, shape: Any, dtype: Any, layout: tuple[Any, Any] | None) -> Any:
        whole = whole.to(dtype) if self.is_first else self._torch.empty(shape, dtype=dtype, device="cpu")
        with self._together():
            if whole.numel() and (layout is None or layout[0] != self._mesh):
                # As bytes, because Gloo lacks some dtypes.
                self._dist.broadcast(whole.reshape(-1).view(self._torch.uint8), self._first, self._group)
            return whole if layout is None else self._dist.tensor.distribute_tensor(whole, *layout)

    # --- the carried state --------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        self.tell(["save"])
        return self._gather_state()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.tell(["load", state["outline"]])
        self._scatter_state(state["outline"], iter(state["tensors"]))

    def _gather_state(self) -> dict[str, Any]:
        tensors = []

        def take_out(tensor: Any) -> dict[str, Any]:
            if (layout := (tensor.device_mesh, tensor.placements)) not in self._layouts:
                self._is_broken = True
                raise SetupError("`carry` has a tensor that is sharded unlike any parameter; leave that item out")
            whole = self.gather(tensor)
            if self.is_first:
                tensors.append(whole.cpu())
            # An empty tensor conveys the dtype.
            return {SHARDED: (tuple(tensor.shape), whole.new_empty(0), self._layouts.index(layout))}

        return {"outline": _replaced(carry.states_of(self._carried), is_sharded, take_out), "tensors": tensors}

    def _scatter_state(self, outline: dict[str, Any], tensors: Iterator[Any] | None) -> None:
        def put_in(place: dict[str, Any]) -> Any:
            shape, empty, layout = place[SHARDED]
            return self._scatter(tensors and next(tensors), shape, empty.dtype, self._layouts[layout])

        states = _replaced(outline, lambda one: isinstance(one, dict) and SHARDED in one, put_in)
        carry.load_states(self._carried, states)


def _replaced(tree: Any, is_match: Callable[[Any], bool], replace: Callable[[Any], Any]) -> Any:
    if is_match(tree):
        return replace(tree)
    if isinstance(tree, Mapping) and not isinstance(tree, Counter):
        return {key: _replaced(one, is_match, replace) for key, one in tree.items()}
    if type(tree) in (list, tuple):
        return type(tree)(_replaced(one, is_match, replace) for one in tree)
    return tree


class WholeTensors(Tensors):
    """A sharded model's tensors, on the first rank."""

    def __init__(self, module: Any, ranks: Ranks):
        self._ranks = ranks
        super().__init__(module)

    def read(self) -> np.ndarray:
        tensors = self._checked_tensors()
        self._ranks.tell(["read"])
        for name, tensor in tensors.items():
            self._parts[name].copy_(copyable(self._ranks.gather(tensor), self._parts[name]))
        return self.values

    def write(self, values: np.ndarray) -> None:
        tensors = self._checked_tensors()
        np.copyto(self.values, values)
        self._ranks.tell(["write"])
        for name, tensor in tensors.items():
            self._ranks.write(tensor, self._parts[name])
