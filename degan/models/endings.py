"""Detects and corrects the final activation (the "ending") of a custom network, since the losses expect logits.

Tutorials end a discriminator with a sigmoid and a classifier with a softmax. degan's losses apply their own, so such a
network would train, badly and without an error. One pass under a trace of torch's functions finds the last activation.

| the network ends with | degan |
| --- | --- |
| a layer that makes probabilities, such as `nn.Sigmoid` or `nn.Softmax` | trains on the input of that layer |
| the same as a function call | trains on the inverse of the output |
| another activation that bounds the logits, such as `tanh` or `relu` | warns |
| probabilities that are clamped, shifted or computed by hand | warns |
| `log_softmax`, as a classifier | does nothing, because cross entropy is the same for it |

Both corrections are forward hooks, so checkpoints keep their names, and `remove_corrections` restores the network.

A custom loss gets the outputs as they are. Its graph shows whether it mistakes probabilities for logits.
"""

import contextlib
import copy
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from degan import user_code

# Functions that preserve an activation's range: they reshape, select, convert or average.
RANGE_PRESERVING = frozenset(
    {"view", "view_as", "reshape", "flatten", "unflatten", "squeeze", "unsqueeze", "permute", "transpose", "t"}
    | {"getitem", "select", "contiguous", "clone", "to", "float", "type_as", "dropout"}
    | {"double", "half", "type", "cpu", "cuda", "mean", "avg_pool2d", "adaptive_avg_pool2d"}
)
# The lowest value of each activation, by name.
LOWEST = {
    **dict.fromkeys(("sigmoid", "hardsigmoid", "softmax", "relu", "relu6", "softplus"), 0.0),
    **dict.fromkeys(("tanh", "hardtanh", "softsign", "elu"), -1.0),
    **dict.fromkeys(("log_sigmoid", "log_softmax"), -torch.inf),
}
SYNONYMS = {"expit": "sigmoid", "special_expit": "sigmoid", "logsigmoid": "log_sigmoid"}
# The operations of 1 / (1 + exp(-x)), last first.
DIVISIONS, SUMS = ("rdiv", "rtruediv", "reciprocal"), ("add", "radd")
# With a constant, these leave a bounded value bounded.
BOUND_PRESERVING = frozenset({*SUMS, "sub", "rsub", "neg", "clamp", "clip", "clamp_min", "clamp_max"})
QUOTIENTS = "div", "truediv"
# For a loss's autograd node: the loss's name, the input that it expects, and the nodes that give a wrong input.
MISMATCHES = {
    "LogSoftmax": ("cross entropy", "logits", ("Softmax", "Sigmoid")),
    "BinaryCrossEntropyWithLogits": ("binary cross entropy with logits", "logits", ("Sigmoid", "Softmax")),
    "NllLoss": ("nll_loss", "log_softmax", ("Softmax", "Sigmoid", "Addmm")),
    "NllLoss2D": ("nll_loss", "log_softmax", ("Softmax", "Sigmoid", "Convolution")),
}
RANGE_PRESERVING_NODES = frozenset(
    {"View", "UnsafeView", "ReshapeAlias", "Squeeze", "Unsqueeze", "Permute", "Transpose", "T", "Select", "Slice"}
    | {"Clone", "ToCopy", "Alias", "Clamp"}
)
# The layers whose input is a logit.
PROBABILITY_LAYERS = (nn.Sigmoid, nn.Hardsigmoid, nn.LogSigmoid, nn.Softmax, nn.LogSoftmax)


class Ending(NamedTuple):
    """The last activation of a network.

    Attributes:
        name: a key of `LOWEST`; "" for none.
        layer: the path of the layer of `PROBABILITY_LAYERS` that computes it and nothing else; None if there is none.
        bounded_by: if `name` is empty, what still bounds the outputs, as in `sigmoid(x).clamp(0.01, 0.99)`.
    """

    name: str = ""
    layer: str | None = None
    bounded_by: str = ""


class _Call(NamedTuple):
    name: str
    source: torch.Tensor
    result: torch.Tensor
    others: tuple[Any, ...]


class _Trace(TorchFunctionMode):
    """Records each torch function that maps its first argument to a tensor, in this thread."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[_Call] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        source = args[0] if args else (kwargs or {}).get("input")
        if isinstance(source, torch.Tensor) and isinstance(result, torch.Tensor):
            others = *args[1:], *(value for key, value in (kwargs or {}).items() if key != "input")
            self.calls.append(_Call(getattr(func, "__name__", "").strip("_"), source, result, others))
        return result

    def back_from(self, tensor: torch.Tensor) -> Iterator[_Call]:
        """Yield the calls that produced a tensor, the last one first."""
        for call in reversed(self.calls):
            if call.result is tensor:
                yield call
                tensor = call.source


def trace_activation(network: nn.Module, *inputs: Any) -> tuple[Any, Ending]:
    """Call a network, and return its output and its last activation. Raises whatever the network raises."""
    if isinstance(network, torch.jit.ScriptModule):
        return network(*inputs), _ending_of_script(network)

    outputs: dict[nn.Module, list[torch.Tensor]] = {
        one: [] for one in network.modules() if isinstance(one, PROBABILITY_LAYERS)
    }
    with contextlib.ExitStack() as hooks, _Trace() as trace:
        for one in outputs:
            hooks.enter_context(one.register_forward_hook(lambda layer, _, output: outputs[layer].append(output)))
        result = network(*inputs)

    # Of several outputs, the first that has an activation.
    found = [_ending_of(network, one, trace, outputs) for one in tree_leaves(result)]
    return result, next((ending for ending in found if ending != Ending()), Ending())


def _ending_of(
    network: nn.Module, result: Any, trace: _Trace, outputs: Mapping[nn.Module, list[torch.Tensor]]
) -> Ending:
    calls = [call for call in trace.back_from(result) if call.name not in RANGE_PRESERVING]
    name = _activation([call.name for call in calls])
    for path, one in network.named_modules():
        # A layer that is used twice is also a hidden activation.
        if name and len(outputs.get(one, ())) == 1 and outputs[one][0] is calls[0].result:
            return Ending(name, path)
    return Ending(name) if name else Ending(bounded_by=_bounding_activation(calls))


def _bounding_activation(calls: list[_Call]) -> str:
    """Return the activation before any final operations with constants, unless they widen its range; else ""."""
    names = [call.name for call in itertools.dropwhile(_only_adjusts, calls)]
    match names:
        case [quotient, "exp", *_] if quotient in QUOTIENTS:
            return "a softmax or sigmoid"
        case ["softmin" | "gumbel_softmax", *_]:
            return names[0]
    return name if (name := _activation(names)) in ("sigmoid", "hardsigmoid", "softmax", "tanh") else ""


def _only_adjusts(call: _Call) -> bool:
    if not all(one is None or isinstance(one, int | float) for one in call.others):
        return False
    if call.name in ("mul", "rmul", *QUOTIENTS) and call.others and call.others[0] is not None:
        return bool(abs(call.others[0]) >= 1 if call.name in QUOTIENTS else abs(call.others[0]) <= 1)
    return call.name in BOUND_PRESERVING


def loss_input_warning(loss: torch.Tensor) -> str:
    """Return a warning if a torch loss in this tensor's autograd graph gets the wrong kind of input; else ""."""
    seen = set()
    stack = [loss.grad_fn]
    while stack:
        if (node := stack.pop()) is None or node in seen:
            continue
        seen.add(node)
        stack += [before for before, _ in node.next_functions]
        if _node_kind(node) not in MISMATCHES:
            continue
        name, expected, wrong = MISMATCHES[_node_kind(node)]
        source = node.next_functions[0][0]
        while source is not None and _node_kind(source) in RANGE_PRESERVING_NODES:
            source = source.next_functions[0][0]
        if source is not None and _node_kind(source) in wrong:
            activation = _node_kind(source).lower().replace("addmm", "linear layer")
            fix = f"remove the {activation}" if expected == "logits" else "use cross_entropy on the logits"
            return f"your loss gives the output of a {activation} to {name}, which expects {expected}; {fix}"
    return ""


def _node_kind(node: torch.autograd.graph.Node) -> str:
    return node.name().partition("Backward")[0]


def _ending_of_script(network: torch.jit.ScriptModule) -> Ending:
    # The nodes are valid only while the graph is alive.
    graph = network.inlined_graph
    node = next(graph.outputs()).node()
    names = []
    while node.kind().startswith("aten::") and node.inputsSize():
        names.append(node.kind().removeprefix("aten::").strip("_"))
        node = node.inputsAt(0).node()
    return Ending(_activation([name for name in names if name not in RANGE_PRESERVING]))


def _activation(names: list[str]) -> str:
    """Return the activation that these functions (listed last first) compute; "" for none."""
    match names:
        case [division, addition, "exp", *_] if division in DIVISIONS and addition in SUMS:
            return "sigmoid"
        case ["exp", "log_softmax", *_]:
            return "softmax"
        case ["log", "sigmoid", *_]:
            return "log_sigmoid"
        case [last, *_] if (name := SYNONYMS.get(last, last)) in LOWEST:
            return name
    return ""


def ensure_logits(role: str, network: nn.Module, inputs: Sequence[Any], outputs: torch.Tensor, ending: Ending) -> str:
    """Make a `discriminator` or a `classifier` return logits if possible, and return a warning, or "".

    Args:
        outputs, ending: the result of `trace_activation` for these inputs, in evaluation mode.
    """
    # TorchScript does not support hooks.
    is_script = isinstance(network, torch.jit.ScriptModule)
    is_normalised = role == "classifier" and _is_normalised(outputs)
    if ending == Ending() or (role == "classifier" and ending.name == "log_softmax" and _is_normalised(outputs.exp())):
        return ""
    in_training = ending if is_script else _ending_in_training(network, inputs)
    if in_training == Ending():
        return ""  # It returns probabilities only in evaluation mode.

    problem = f"your {role} ends with {ending.name or ending.bounded_by}, and the loss expects logits"
    can_hook = in_training == ending and not is_script
    if can_hook and ending.layer is not None:
        network.get_submodule(ending.layer).register_forward_hook(_bypass)
    elif can_hook and ending.name == "sigmoid":
        network.register_forward_hook(_logit)
    elif can_hook and ending.name == "softmax" and is_normalised:
        network.register_forward_hook(_log)
    elif ending.name in ("sigmoid", "softmax"):
        user_code.object_to(f"{problem}; end the network with its last linear layer")
        return ""
    else:
        return f"{problem}; it will train badly: end the network with its last linear layer"
    return f"{problem}; degan trains on the values before the {ending.name}. Remove it from the network"


def _is_normalised(outputs: torch.Tensor) -> bool:
    return bool(((outputs.sum(dim=1) - 1).abs() < 1e-3).all())


def _ending_in_training(network: nn.Module, inputs: Sequence[Any]) -> Ending | None:
    """Find the last activation in training mode, on a copy since the pass changes buffers; None if that fails."""
    try:
        with torch.random.fork_rng(devices=[]), torch.no_grad():
            clone = copy.deepcopy(network)
            clone.train()
            return trace_activation(clone, *inputs)[1]
    except Exception:
        return None


def _bypass(layer: nn.Module, inputs: tuple[torch.Tensor, ...], output: torch.Tensor) -> torch.Tensor:
    return inputs[0]


def _logit(network: nn.Module, inputs: tuple[torch.Tensor, ...], probabilities: torch.Tensor) -> torch.Tensor:
    limits = torch.finfo(torch.float32)
    return probabilities.float().clamp(limits.tiny**0.5, 1 - limits.eps).logit()


def _log(network: nn.Module, inputs: tuple[torch.Tensor, ...], probabilities: torch.Tensor) -> torch.Tensor:
    return probabilities.float().clamp(min=torch.finfo(torch.float32).tiny ** 0.5).log()


@contextlib.contextmanager
def without_corrections(network: nn.Module) -> Iterator[None]:
    """Temporarily remove the hooks that `ensure_logits` added."""
    hooks = [(layer._forward_hooks, dict(layer._forward_hooks)) for layer in network.modules() if layer._forward_hooks]
    remove_corrections(network)
    try:
        yield
    finally:
        for now, before in hooks:
            now.clear()
            now.update(before)


def remove_corrections(network: nn.Module) -> nn.Module:
    """Remove the hooks that `ensure_logits` added, and return the network."""
    for layer in network.modules():
        for key in [key for key, hook in layer._forward_hooks.items() if hook in (_bypass, _logit, _log)]:
            del layer._forward_hooks[key]
    return network
