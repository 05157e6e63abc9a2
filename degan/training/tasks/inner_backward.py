"""Backward passes that a custom loss runs itself.

Their gradients add to the step's, as in a plain loop. The exception is a pass on a value that the returned loss
contains, as in `loss.backward(retain_graph=True); return loss`. degan's own backward pass covers that value, so the
inner pass is undone and the gradient counts once.
"""

import threading
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import nn

from degan import user_code
from degan.training.device.random_generators import RNG_LOCK

ACCUMULATE_HINT = "remove the call; to save memory, lower data.batch_size and set optimiser.accumulate"
GRAPH_FREED = f"calls backward itself, which frees the graph of the value that it returns; {ACCUMULATE_HINT}"

Loss = Callable[[nn.Module, Any], torch.Tensor]


class _InnerPass(NamedTuple):
    """One call of `torch.autograd.backward`.

    Attributes:
        root: the scalar that was differentiated; None for any other argument.
        gradient, inputs: the call's `grad_tensors` and `inputs`.
        is_first: whether the model had no gradient before the call; a tensor, so that recording it does not
            synchronise.
    """

    root: torch.Tensor | None
    gradient: Any
    inputs: Any
    retains_graph: bool
    is_first: torch.Tensor | bool


def deduplicate_backward(loss: Loss, given: Callable[..., Any]) -> Loss:
    """Wrap a loss so that the model keeps no gradient of a value that the returned loss contains.

    Args:
        given: the user's function, for error messages.
    """

    def wrapped(model: nn.Module, batch: Any) -> torch.Tensor:
        value, passes = _record_backward_calls(loss, model, batch)
        if passes and (repeated := _passes_in_graph(passes, value)):
            if not all(one.retains_graph for one in repeated):
                raise user_code.result_error("loss", given, GRAPH_FREED)
            _undo(model, passes, repeated)
        return value

    return wrapped


def _record_backward_calls(loss: Loss, model: nn.Module, batch: Any) -> tuple[torch.Tensor, list[_InnerPass]]:
    """Call the loss; returns its value and the backward passes that it ran in this thread."""
    passes: list[_InnerPass] = []
    thread: int | None = threading.get_ident()

    def recording(  # type: ignore[no-untyped-def]  # The arguments of `torch.autograd.backward`.
        tensors, grad_tensors=None, retain_graph=None, create_graph=False, grad_variables=None, inputs=None, **options
    ) -> None:
        nonlocal thread
        if threading.get_ident() != thread:
            return backward(tensors, grad_tensors, retain_graph, create_graph, grad_variables, inputs, **options)

        root = tensors[0] if isinstance(tensors, list | tuple) and len(tensors) == 1 else tensors
        root = root if isinstance(root, torch.Tensor) and root.numel() == 1 else None
        is_first = not passes or ~_has_gradient(model)
        retains_graph = create_graph if retain_graph is None else retain_graph
        passes.append(_InnerPass(root, grad_tensors, inputs, retains_graph, is_first))
        # Activation checkpointing nests further calls, which belong to this one.
        thread = None
        try:
            return backward(tensors, grad_tensors, retain_graph, create_graph, grad_variables, inputs, **options)
        finally:
            thread = threading.get_ident()

    # torch has no hook for the start of a backward pass. The lock orders the patches of several threads.
    with RNG_LOCK:
        backward, torch.autograd.backward = torch.autograd.backward, recording
        try:
            return loss(model, batch), passes
        finally:
            torch.autograd.backward = backward
            thread = None


def _has_gradient(model: nn.Module) -> torch.Tensor:
    are_nonzero = [one.grad.to_dense().any() for one in model.parameters() if one.grad is not None]
    return torch.stack(are_nonzero).any() if are_nonzero else torch.tensor(False)


def _passes_in_graph(passes: list[_InnerPass], value: torch.Tensor) -> list[_InnerPass]:
    """The passes whose root is in the graph of `value`."""
    nodes = set()
    stack = [value.grad_fn]
    while stack:
        if (node := stack.pop()) is not None and node not in nodes:
            nodes.add(node)
            stack += [parent for parent, _ in node.next_functions]
    return [one for one in passes if one.root is not None and one.root.grad_fn in nodes]


def _undo(model: nn.Module, passes: list[_InnerPass], repeated: list[_InnerPass]) -> None:
    """Remove the gradients of the repeated passes, and keep the other passes' gradients."""
    if len(repeated) < len(passes) and _has_gradient(model):
        # The loss may have discarded earlier passes with `zero_grad`.
        passes = passes[max(index for index, one in enumerate(passes) if one.is_first) :]
        repeated = [one for one in passes if any(one is other for other in repeated)]
        if len(repeated) < len(passes):
            for one in repeated:
                assert one.root is not None, "only scalars are repeated"
                weight = one.gradient[0] if isinstance(one.gradient, list | tuple) else one.gradient
                negated = -(torch.ones_like(one.root) if weight is None else weight)
                torch.autograd.backward(one.root, negated, retain_graph=True, inputs=one.inputs)
            return
    model.zero_grad()
