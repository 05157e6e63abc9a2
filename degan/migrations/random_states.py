"""Converts the state of a GAN's mixing RNG in a checkpoint that has it from a GPU, as a seed and an offset."""

from collections.abc import Mapping
from typing import Any

import torch

from degan.utils.seeds import spawn_seed

# The name of the learner's state, and the end of that of a one-shot worker's GAN.
MIXING = "random.mixing"


def upgraded(optimiser: dict[str, torch.Tensor], agreed: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    """The tensors of a checkpoint's optimiser file, in which each such state has seeded a CPU generator."""
    generator = torch.Generator()
    size = generator.get_state().numel()
    converted = dict(optimiser)
    for name, state in optimiser.items():
        if name.endswith(MIXING) and state.dtype == torch.uint8 and state.numel() != size:
            seed = spawn_seed(agreed.get("seed", 0), "mixing", *state.tolist())
            converted[name] = generator.manual_seed(seed).get_state()
    return converted
