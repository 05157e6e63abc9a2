"""The frozen parameters of a network: never sent, left out of checkpoints, and compared by digest.

A checkpoint includes only the frozen parameters that have changed since the start, such as a teacher that the loss
updates. The others are rebuilt by the user's function `model`. A module that was passed as an object may not be
rebuildable, so a worker saves its frozen parameters once, beside its checkpoints. A classifier's worker does so too,
because a classifier's run must be self-contained.
"""

import hashlib
import zlib
from collections.abc import Iterable, Mapping

import torch
from torch import nn

from degan import user_code
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import OwnTask

DIGEST_LENGTH = 16


class Frozen:
    """The frozen parameters of a network, as they are when this object is made.

    Attributes:
        is_saved_once: whether the user's code may be unable to rebuild them.
    """

    def __init__(self, network: nn.Module, is_saved_once: bool = False):
        self._network, self.is_saved_once = network, is_saved_once
        self._checksums = {name: _checksum(one) for name, one in frozen_parameters(network).items()}

    @classmethod
    def of_task(cls, settings: Experiment, network: nn.Module) -> Frozen:
        is_task = isinstance(settings.classifier, OwnTask)
        return cls(network, not is_task or isinstance(user_code.part("model", "classifier.name"), nn.Module))

    @property
    def names(self) -> list[str]:
        return list(self._checksums)

    def unchanged(self) -> dict[str, torch.Tensor]:
        """The frozen parameters that still have their initial values."""
        current = frozen_parameters(self._network)
        return {name: one for name, one in current.items() if self._checksums.get(name) == _checksum(one)}

    def digest(self, names: Iterable[str]) -> str:
        """As `digest_of`, for the initial values of these parameters."""
        return _digest({name: self._checksums[name] for name in names})


def frozen_parameters(network: nn.Module) -> dict[str, torch.Tensor]:
    """The frozen parameters by their names in the state dict; no copies."""
    saved = network.state_dict(keep_vars=True).items()
    return {name: one.detach() for name, one in saved if isinstance(one, nn.Parameter) and not one.requires_grad}


def digest_of(tensors: Mapping[str, torch.Tensor]) -> str:
    """The digest of the names, shapes and all values; "" for no tensors."""
    return _digest({name: _checksum(one) for name, one in tensors.items()})


def _digest(checksums: Mapping[str, tuple[int, ...]]) -> str:
    return hashlib.sha256(repr(sorted(checksums.items())).encode()).hexdigest()[:DIGEST_LENGTH] if checksums else ""


def _checksum(tensor: torch.Tensor) -> tuple[int, ...]:
    """The shape and the CRC-32 of all values. It detects a wrong base model at memory bandwidth."""
    values = tensor.detach().reshape(-1).cpu().contiguous().view(torch.uint8).numpy()
    return *tensor.shape, zlib.crc32(values.data)
