"""The part of `keep` that a joiner takes from its helper: the schedules, and what a script names in `carry=`.

    helper:  `note` after each pass -> `pack`, while the script waits
    joiner:  `receive` -> `load`, before its next pass

It is sent as a safetensors file, so types and integers stay exact, and a fresh optimiser needs no sizes in advance.
Of an optimiser it has the state of the parameters, and what the optimiser itself has changed in their groups, such as
a step count. The learning rate and the other hyperparameters stay the site's.
"""

import contextlib
import hashlib
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import numpy as np
import safetensors.torch
import torch
from torch.optim import LBFGS, Optimizer

from degan.errors import UsageError
from degan.features.script.accountants import is_accountant
from degan.features.script.kept_state import Kept, Variables
from degan.features.script.peer_schedules import PeerSchedules
from degan.features.script.schedules import Schedules, unwrap_scheduler
from degan.features.script.tensors import ScriptTensors, Tensors
from degan.storage.artifacts.tensor_file import file_blocks
from degan.training.tasks import state_tree

# The limit is so many copies of the shared parameters (AMSGrad has three), plus room for all that is small.
MAX_COPIES, SPARE_BYTES = 4, 2**24
# Beyond this limit a joiner could not tell in which chunks its state comes; see `peers.bus.states.state_layout`.
MAX_BYTES = 2**34
# The tensor with the schedules, as JSON, and the most that it may have.
SCHEDULES, MAX_SCHEDULE_BYTES = "schedules", 2**18


def carried_objects(carry: Sequence[Any], kept: Sequence[Any]) -> list[int]:
    """The indices of the objects of `keep` that `carry` names. Raises UsageError: they cannot be carried."""
    if carry and any(map(is_accountant, kept)):
        raise UsageError("carry: the privacy accountant in keep does not cover that state; leave carry out")
    indices: set[int] = set()
    for one in carry:
        kind = Optimizer if one is True else Variables if isinstance(one, str) else ()
        found = {index for index, obj in enumerate(kept) if obj is one or isinstance(obj, kind)}
        if not found:
            why = "keep has no torch.optim optimiser; name your objects" if one is True else "an EMA is shared anyway"
            raise UsageError(f"carry: {why}")
        is_scheduler = hasattr(one, "optimizer") and not isinstance(one, Optimizer)
        if is_scheduler or isinstance(one, torch.Generator | np.random.Generator):
            raise UsageError(f"carry: each site has its own {type(one).__name__}; name it only in keep")
        indices |= found
    return sorted(indices)


class CarriedState:
    """One process's side; see `degan.training.learner.protocol.Carried`.

    Args:
        carry, kept: as for `carried_objects`.
        restored: returns each rank's state from a checkpoint, if the script has not loaded it yet.
        schedules, done: the script's schedules, and what returns their iterations, also those of that checkpoint.

    Attributes:
        received, received_schedules: a helper's state, until the script has loaded it.

    Raises:
        UsageError: the objects cannot be carried.
    """

    def __init__(
        self,
        carry: Sequence[Any],
        kept: Sequence[Any],
        tensors: ScriptTensors,
        restored: Callable[[], list[Kept] | None],
        schedules: Schedules | None = None,
        done: Callable[[], int] = int,
    ):
        self._kept, self._schedules, self._done = kept, schedules, done
        self._objects = {index: kept[index] for index in carried_objects(carry, kept)}
        self._variables = sorted({one for one in carry if isinstance(one, str)})
        self._restored = restored
        now = tensors.now()
        shared = [now[one.names[0]] for one in tensors.layout.trained]
        self._has_local = bool(tensors.local)
        self._shared = {id(one) for one in shared}
        self.max_bytes = SPARE_BYTES + MAX_COPIES * sum(one.numel() * max(4, one.element_size()) for one in shared)
        if not carry:
            self.max_bytes = 2 * MAX_SCHEDULE_BYTES
        if self.max_bytes > MAX_BYTES:
            raise UsageError("carry: works for up to a billion shared weights; leave it out, or share fewer")

        optimisers = {index: obj for index, obj in self._objects.items() if isinstance(obj, Optimizer)}
        self._groups = {
            index: [{key: repr(value) for key, value in group.items()} for group in obj.state_dict()["param_groups"]]
            for index, obj in optimisers.items()
        }
        shapes = [[tuple(one.shape) for one in self._parameters(obj).values()] for obj in optimisers.values()]
        if not all(shapes) or (self._has_local and any(isinstance(one, LBFGS) for one in optimisers.values())):
            raise UsageError("carry: an optimiser has no state apart from that of keep_local; name it only in keep")
        kinds = [type(obj).__name__ for obj in self._objects.values()]
        digest = hashlib.sha256(repr((shapes, self._variables)).encode()).hexdigest()[:12]
        self.facts = {"model (carry)": f"{', '.join(kinds)} ({digest})"} if carry else {}
        self.received_schedules = ""
        self._noted: Tensors = {}
        self.received: list[Any] | None = None

    def _parameters(self, optimiser: Optimizer) -> dict[int, torch.Tensor]:
        """The parameters whose state may leave, by their keys in the optimiser's `state_dict`."""
        parameters = (one for group in optimiser.param_groups for one in group["params"])
        return {key: one for key, one in enumerate(parameters) if not self._has_local or id(one) in self._shared}

    def _select(self, index: int, state: Any) -> Any:
        """The carried part of an object's state. Raises UsageError: it may reveal a local tensor."""
        obj = self._objects[index]
        if isinstance(obj, Optimizer):
            keys = self._parameters(obj)
            groups = [
                {key: one for key, one in group.items() if not key.endswith("lr") and repr(one) != first.get(key)}
                if all(key in keys for key in group["params"])
                else {}
                for group, first in zip(state["param_groups"], self._groups[index], strict=False)
            ]
            return [[state["state"].get(key) for key in keys], groups]
        if isinstance(obj, Variables):
            state = {name: state[name] for name in self._variables}
        if self._has_local and len(state_tree.flatten(state, copies=False)) > 1:
            raise UsageError(
                f"carry: degan cannot tell which tensors of your {type(obj).__name__} belong to keep_local; carry only "
                "torch.optim optimisers and plain values"
            )
        return state

    def note(self) -> None:
        """Before the script waits for its worker. Raises UsageError: the state cannot leave."""
        states = [self._select(index, obj.state_dict()) for index, obj in self._objects.items()]
        self._noted = state_tree.flatten(states, copies=False)
        # A tensor's entry in the file's header is far shorter than 256 bytes.
        size_bytes = sum(256 + one.numel() * one.element_size() for one in self._noted.values())
        if size_bytes > self.max_bytes:
            raise UsageError(
                f"carry: the state has {size_bytes:,} bytes, and the limit is {self.max_bytes:,}; name less"
            )

    def pack(self) -> np.ndarray:
        states = self.received
        if states is None and (restored := self._restored()):
            states = [self._select(index, state_tree.unflatten(restored[0][index])[1]) for index in self._objects]
        tensors = self._noted if states is None else state_tree.flatten(states, copies=False)
        if text := self._describe_schedules():
            tensors = tensors | {SCHEDULES: torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)}

        odd_bytes = sum(one.numel() * one.element_size() for one in tensors.values()) % 4
        data = bytearray()
        for block in file_blocks(tensors | {"padding": torch.zeros(4 - odd_bytes, dtype=torch.uint8, device="cpu")}):
            data += block
        return np.frombuffer(data, np.float32)

    def _describe_schedules(self) -> str:
        if self._schedules is None or self.received is not None:
            return self.received_schedules
        restored = self._restored()

        def state_of(obj: Any) -> Any:
            if not restored:
                return obj.state_dict()
            found = (one for kept, one in zip(self._kept, restored[0], strict=False) if unwrap_scheduler(kept) is obj)
            return next((state_tree.unflatten(one)[1] for one in found), None)

        data = msgspec.json.encode(self._schedules.describe(self._done(), state_of))
        return data.decode() if len(data) <= MAX_SCHEDULE_BYTES else ""

    def load_schedules(self, text: str) -> None:
        """Give the schedules `received_schedules` of rank 0."""
        self.received_schedules = ""
        if text and self._schedules is not None:
            with contextlib.suppress(msgspec.DecodeError):
                self._schedules.adopt(msgspec.json.decode(text, type=PeerSchedules))

    def receive(self, packed: np.ndarray) -> None:
        try:
            tensors = safetensors.torch.load(packed.tobytes())
            self.received = list(state_tree.unflatten(tensors))
            self.received_schedules = tensors[SCHEDULES].numpy().tobytes().decode() if SCHEDULES in tensors else ""
        except (safetensors.SafetensorError, RuntimeError) as error:
            raise ValueError(f"invalid carried state: {error}") from None

    def load(self, states: Sequence[Any]) -> None:
        """Load `received` of rank 0 into the script's objects. Raises UsageError: it does not fit them."""
        self.received, self._noted = None, {}
        try:
            for obj, state in zip(self._objects.values(), states, strict=True):
                obj.load_state_dict(self._merged(obj, state))
        except (ValueError, KeyError, TypeError, RuntimeError) as error:
            raise UsageError(f"carry: the state of the other worker does not fit this script: {error}") from None

    def _merged(self, obj: Any, carried: Any) -> Any:
        """An object's state, with the result of another worker's `_select`."""
        if isinstance(obj, Variables):
            return obj.state_dict() | {name: carried[name] for name in self._variables}
        if not isinstance(obj, Optimizer):
            return carried
        own, (entries, groups) = obj.state_dict(), carried
        state = own["state"] | dict(zip(self._parameters(obj), entries, strict=True))
        own["state"] = {key: one for key, one in state.items() if one is not None}
        for group, changed in zip(own["param_groups"], groups, strict=False):
            group.update(changed)
        return own
