"""Caches a forward pass, so that a user's function can be called on any subset of its cases without another pass.

A whole-set metric, the check whether it is a mean over cases, and a confidence interval all call the function on sets
of cases other than the batches. The model still sees each case once, in a batch of the usual size:

* For `function(outputs, targets)` the outputs and targets are cached on the CPU.
* For `function(model, batch)` the items are cached, with the inputs and outputs of the model's calls. A later call with
  the same inputs returns the cached outputs; any other call runs the model. So does a call with a side effect, on an
  attribute or through a hook.
"""

import contextlib
import copy
import functools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn
from torch.utils._pytree import TreeSpec, tree_flatten, tree_leaves, tree_unflatten

from degan.errors import UsageError

# Test-time augmentation calls the model a few times; a sliding window calls it too often to cache every call.
_MAX_CALLS = 4
# A pass over all cases at once needs about this multiple of the memory of its inputs.
_ACTIVATION_FACTOR = 32
_CPU = torch.device("cpu")

# Called with a module, its arguments, and the function that runs it on them; returns the outputs.
Handler = Callable[[nn.Module, Any, Callable[[], Any]], Any]


class CollationError(Exception):
    """Cases cannot be collated into one batch: they differ in shape, or a tensor lacks one row per case."""


class RowTree(NamedTuple):
    """A pytree of tensors; the leaves marked in `has_rows` have one row per case."""

    leaves: list[Any]
    structure: TreeSpec
    has_rows: list[bool]

    @classmethod
    def of(cls, value: Any, count: int) -> RowTree:
        """Copy a value to the CPU, since user code may change a tensor in place."""
        leaves, structure = tree_flatten(value)
        leaves = [one.detach().to(_CPU, copy=True) if isinstance(one, torch.Tensor) else one for one in leaves]
        return cls(leaves, structure, [isinstance(one, torch.Tensor) and one.shape[:1] == (count,) for one in leaves])

    @property
    def is_per_case(self) -> bool:
        """Whether every leaf is None or has one row per case."""
        return all(has or one is None for one, has in zip(self.leaves, self.has_rows, strict=True))

    def at(self, places: np.ndarray, device: torch.device = _CPU) -> Any:
        """Rebuild the value from the rows at these indices."""
        rows = torch.from_numpy(places)
        pairs = zip(self.leaves, self.has_rows, strict=True)
        return tree_unflatten([one[rows].to(device) if has else one for one, has in pairs], self.structure)

    @classmethod
    def joined(cls, trees: Sequence[RowTree]) -> RowTree:
        """Concatenate the trees' rows. Raises UnequalError if they do not match."""
        first = trees[0]
        if any((one.structure, one.has_rows) != (first.structure, first.has_rows) for one in trees):
            raise CollationError
        leaves = []
        for has_rows, pieces in zip(first.has_rows, zip(*(one.leaves for one in trees), strict=True), strict=True):
            if has_rows and len({piece.shape[1:] for piece in pieces}) > 1:
                raise CollationError
            if not has_rows and not all(_are_equal(piece, pieces[0]) for piece in pieces):
                raise CollationError
            leaves.append(torch.cat(pieces) if has_rows else pieces[0])
        return cls(leaves, first.structure, first.has_rows)


class ModuleCall(NamedTuple):
    module: nn.Module
    inputs: RowTree
    outputs: RowTree


@dataclass
class OutputsPass:
    """The cached `(outputs, targets)`, for a function that takes these two arguments."""

    function: Callable[[Any, Any], Any]
    rows: RowTree
    count: int

    @classmethod
    def run(cls, function: Callable[[Any, Any], Any], outputs: Any, targets: Any, count: int) -> OutputsPass:
        """Cache a batch. Raises UnequalError unless the outputs and targets are tensors with one row per case."""
        if count == 1 and isinstance(outputs, torch.Tensor) and not outputs.dim():
            outputs = outputs[None]  # A model that ends with `squeeze()`.
        rows = RowTree.of((outputs, targets), count)
        if not rows.is_per_case:
            raise CollationError
        return cls(function, rows, count)

    @property
    def size_bytes(self) -> int:
        return nested_bytes(self.rows.leaves)

    def __call__(self, places: np.ndarray | None = None) -> Any:
        """Call the function on the cases at these indices, or on all cases. Raises UsageError if it fails."""
        return self.function(*self.rows.at(np.arange(self.count) if places is None else places))

    def joined(self, passes: Sequence[Any]) -> OutputsPass:
        """Concatenate the cases of all these passes. Raises UnequalError."""
        if not all(isinstance(one, OutputsPass) for one in passes):
            raise CollationError
        return OutputsPass(
            self.function, RowTree.joined([one.rows for one in passes]), sum(one.count for one in passes)
        )


@dataclass
class BatchPass:
    """The cached items and model calls, for a function that takes a batch.

    Attributes:
        function: takes the batch, and calls `network`.
        collate: converts items to a batch on the network's device.
        result: the function's result or error for all items; None if it has not been called on all items.
    """

    function: Callable[[Any], Any]
    network: nn.Module
    collate: Callable[[list[Any]], Any]
    items: list[Any]
    calls: list[ModuleCall]
    result: tuple[Any] | UsageError | None = None

    @classmethod
    def run(
        cls,
        function: Callable[[Any], Any],
        network: nn.Module,
        collate: Callable[[list[Any]], Any],
        items: list[Any],
        batch: Any,
    ) -> BatchPass:
        """Call the function on the batch of these items. An error is stored, since the whole set may still work."""
        batch_pass = cls(function, network, collate, items, [])
        try:
            with _intercept_calls(network, batch_pass._record):
                batch_pass.result = (function(batch),)
        except UsageError as error:
            batch_pass.result = error
        return batch_pass

    @property
    def count(self) -> int:
        return len(self.items)

    @property
    def size_bytes(self) -> int:
        cached_bytes = sum(nested_bytes(call.inputs.leaves) + nested_bytes(call.outputs.leaves) for call in self.calls)
        return cached_bytes + nested_bytes(self.items) * (1 if self.calls else _ACTIVATION_FACTOR)

    def __call__(self, places: np.ndarray | None = None) -> Any:
        """Like `OutputsPass.__call__`."""
        if places is None and isinstance(self.result, UsageError):
            raise self.result
        if places is None and isinstance(self.result, tuple):
            return self.result[0]
        places = np.arange(self.count) if places is None else places
        batch = self.collate([self.items[index] for index in places.tolist()])
        with _intercept_calls(self.network, functools.partial(_replay, list(self.calls), places)):
            return self.function(batch)

    def joined(self, passes: Sequence[Any]) -> BatchPass:
        """Like `OutputsPass.joined`."""
        if not all(isinstance(one, BatchPass) for one in passes):
            raise CollationError
        items = [item for one in passes for item in one.items]
        try:
            self.collate(items)
        except UsageError:
            raise CollationError from None
        calls = []
        for matching_calls in zip(*(one.calls for one in passes), strict=False):
            with contextlib.suppress(CollationError):
                if len({call.module for call in matching_calls}) == 1:
                    inputs = RowTree.joined([one.inputs for one in matching_calls])
                    outputs = RowTree.joined([one.outputs for one in matching_calls])
                    calls.append(ModuleCall(matching_calls[0].module, inputs, outputs))
        return BatchPass(self.function, self.network, self.collate, items, calls)

    def _record(self, module: nn.Module, inputs: Any, forward: Callable[[], Any]) -> Any:
        if len(self.calls) == _MAX_CALLS:
            return forward()
        cached_inputs = RowTree.of(inputs, self.count)
        attributes = _snapshot_attributes(module)
        outputs = forward()
        call = ModuleCall(module, cached_inputs, RowTree.of(outputs, self.count))
        is_pure = _is_unchanged(module, attributes) and not _has_inner_hooks(module)
        if is_pure and any(call.inputs.has_rows) and call.outputs.is_per_case:
            self.calls.append(call)
        return outputs


def _replay(
    calls: list[ModuleCall], indices: np.ndarray, module: nn.Module, inputs: Any, forward: Callable[[], Any]
) -> Any:
    """Return the outputs of the first cached call with these inputs, and consume it; otherwise run the model."""
    leaves, structure = tree_flatten(inputs)
    for number, call in enumerate(calls):
        is_match = call.module is module and call.inputs.structure == structure
        if is_match and all(map(_are_equal, tree_leaves(call.inputs.at(indices)), leaves, strict=False)):
            del calls[number]
            return call.outputs.at(indices, next(one.device for one in leaves if isinstance(one, torch.Tensor)))
    return forward()


Pass = OutputsPass | BatchPass


def nested_bytes(value: Any) -> int:
    return sum(one.nbytes for one in tree_leaves(value) if isinstance(one, np.ndarray) or is_dense(one))


def is_dense(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and value.layout == torch.strided


def _are_equal(first: Any, second: Any) -> bool:
    if is_dense(first) and is_dense(second):
        return bool(first.dtype == second.dtype and torch.equal(first.cpu(), second.cpu()))
    return type(first) is type(second) and isinstance(first, int | float | str | None) and first == second


def _snapshot_attributes(module: nn.Module) -> list[tuple[Any, int]]:
    """Take a snapshot that reveals a pass's side effects on a module's layers, such as a stored auxiliary loss."""
    values = (value for layer in module.modules() for value in (*vars(layer).values(), *layer.buffers(recurse=False)))
    return [(value, len(value) if isinstance(value, list | dict) else 0) for value in values]


def _is_unchanged(module: nn.Module, before: list[tuple[Any, int]]) -> bool:
    now = _snapshot_attributes(module)
    return len(now) == len(before) and all(a is b and m == n for (a, m), (b, n) in zip(before, now, strict=True))


def _has_inner_hooks(module: nn.Module) -> bool:
    return any(layer._forward_hooks or layer._forward_pre_hooks for layer in module.modules() if layer is not module)


class _Interceptor:
    """Replaces a module's `forward`; `outermost` holds the interceptor whose call is running."""

    def __init__(self, module: nn.Module, handle: Handler, outermost: list[_Interceptor]):
        self._module = module
        self._forward = module.forward
        self._handle = handle
        self._outermost = outermost
        self.__wrapped__ = module.forward

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        forward = functools.partial(self._forward, *args, **kwargs)
        if self._outermost or torch.is_grad_enabled() or self._module.training:
            return forward()
        self._outermost.append(self)
        try:
            return self._handle(self._module, (args, kwargs), forward)
        finally:
            self._outermost.clear()

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        """Give a copy of the module its own, unintercepted `forward`."""
        return copy.deepcopy(self._forward, memo)


@contextlib.contextmanager
def _intercept_calls(network: nn.Module, handle: Handler) -> Iterator[None]:
    """Within this context, route the outermost calls of a network and of its children to `handle`.

    A call that needs gradients, or one in training mode, whose outputs depend on the whole batch, is left alone.
    """
    is_compiled = hasattr(network, "_orig_mod") or isinstance(network, torch.jit.ScriptModule)
    children = [] if is_compiled else [one for one in network.children() if next(one.parameters(), None) is not None]
    modules = [one for one in (network, *children) if not isinstance(one, torch.jit.ScriptModule)]
    before = {module: vars(module).get("forward") for module in modules}
    outermost = list[_Interceptor]()
    for module in modules:
        vars(module)["forward"] = _Interceptor(module, handle, outermost)
    try:
        yield
    finally:
        for module, forward in before.items():
            if forward is None:
                vars(module).pop("forward", None)
            else:
                vars(module)["forward"] = forward
