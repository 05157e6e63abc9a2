"""Saves and loads a learner's state: network tensors, optimiser state and RNG states.

The one place that converts between a learner's vectors and the names in a checkpoint's files:

    model.safetensors      NETWORK.TENSOR: parameters and buffers of every network, including the EMA
    optimiser.safetensors  NETWORK.exp_avg, NETWORK.exp_avg_sq, the same for NETWORK.local, random.GENERATOR;
                           custom.*: the state of the user's optimiser, flattened by `degan.training.tasks.state_tree`

The network of a custom task is saved without its frozen parameters; see `degan.training.learner.frozen`.
"""

import torch

from degan import user_code
from degan.training.learner.protocol import Counters, Learner, State
from degan.training.optim.names import CLASSIFIER, CUSTOM_STATE, is_moment

RANDOM_PREFIX, CUSTOM_PREFIX = "random.", "custom."


def frozen_tensors(learner: Learner) -> State:
    """The frozen parameters that a checkpoint leaves out, by their names in the network; no copies."""
    return {} if learner.frozen is None else learner.frozen.unchanged()


def model_tensors(learner: Learner, frozen: State | None = None) -> State:
    """Every tensor of the networks as NETWORK.TENSOR, not copied; omits the tensors in `frozen`."""
    return learner.live_tensors(but=(f"{CLASSIFIER}.{name}" for name in frozen or ()))


def optimiser_tensors(learner: Learner) -> State:
    """Adam's moments as vectors, not copied, and the states of the random generators."""
    moments = {name: torch.from_numpy(learner.view(name)) for name in _moment_names(learner)}
    custom = learner.custom_optimiser
    state = {f"{CUSTOM_PREFIX}{name}": tensor for name, tensor in (custom.saved() if custom else {}).items()}
    random = {f"{RANDOM_PREFIX}{name}": tensor for name, tensor in learner.random_state().items()}
    return moments | learner.local_state()[0] | random | state


def _moment_names(learner: Learner) -> list[str]:
    return [name for name in learner.sizes if is_moment(name) and not name.endswith(CUSTOM_STATE)]


def counters(learner: Learner) -> Counters:
    return learner.all_counters() | learner.local_state()[1]


def load(learner: Learner, model: State, optimiser: State, counted: Counters) -> None:
    """Restore a learner from the results of `model_tensors`, `optimiser_tensors` and `counters`.

    Raises:
        ValueError: a tensor is missing, or has another shape.
        KeyError: a counter or a random generator is missing.
    """
    for network, module in learner.modules.items():
        load_tensors(module, strip_prefix(f"{network}.", model))
    custom = learner.custom_optimiser
    state = strip_prefix(CUSTOM_PREFIX, optimiser)
    if state and not custom:
        raise ValueError("it was trained with your function optimiser, which the code now lacks; restore it")
    if custom and state:
        custom.restore(state)
    elif custom:
        name = "configure_optimizers" if user_code.optional_part("optimiser") is None else "function optimiser"
        user_code.warn(f"the checkpoint was trained without your {name}; its optimiser begins again")
        custom.taken = int(counted[CLASSIFIER])
    moments = {}
    for name in _moment_names(learner):
        if name not in optimiser or optimiser[name].numel() != learner.sizes[name]:
            raise ValueError(f"the state has no {name} of {learner.sizes[name]} values")
        moments[name] = optimiser[name].numpy()
    learner.load(moments, {name: int(counted[name]) for name in learner.all_counters()})
    learner.load_local_state(optimiser, counted)
    learner.load_random_state(strip_prefix(RANDOM_PREFIX, optimiser))


def strip_prefix(prefix: str, tensors: State) -> State:
    """Select the tensors whose names begin with `prefix`, and strip the prefix."""
    return {name.removeprefix(prefix): tensor for name, tensor in tensors.items() if name.startswith(prefix)}


def load_tensors(network: torch.nn.Module, tensors: State) -> None:
    """Load a state dict. Raises ValueError, in one line: a tensor is missing, unknown, or has another shape."""
    try:
        network.load_state_dict(tensors)
    except RuntimeError as error:
        raise ValueError(" ".join(str(error).split())) from None
