"""Which weights a call of `degan.score` is about, so that no figure is given to another model."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeAlias

import torch
import xxhash
from torch import nn

from degan.errors import UsageError
from degan.metrics.scores import Scores
from degan.training.script_tensors import Tensors, tensors_of

Digest: TypeAlias = str

NO_TEST = "the script has not tested the final model; call degan.score after its loop"
NOT_FINAL = (
    "the script has changed the model between its loop and degan.score, so that is no test of the final model; score "
    "before you load other weights"
)


def digest_of(tensors: Tensors) -> Digest:
    digest = xxhash.xxh3_128()
    for name in sorted(tensors):
        digest.update(tensors[name].detach().cpu().to_dense().contiguous().reshape(-1).view(torch.uint8).numpy().data)
    return digest.hexdigest()


class Evidence:
    """The scores of one loop.

    Attributes:
        names: of the tensors that training may change.
        is_closed: whether the script has left its loop.
        test: of the final model; None while there is none.
        why_no_test: for the user.
    """

    def __init__(self, networks: Mapping[str, nn.Module]):
        self._networks = networks
        tensors = tensors_of(networks).items()
        self.names = [name for name, one in tensors if one.requires_grad or not isinstance(one, nn.Parameter)]
        self.is_closed = False
        self.test: Scores | None = None
        self.why_no_test = NO_TEST
        self._final: Digest | None = None
        self._newest: tuple[Digest, bool] | None = None

    def tensors(self) -> Tensors:
        """Those of `names` that the networks still have; no copies."""
        tensors = tensors_of(self._networks)
        return {name: tensors[name] for name in self.names if name in tensors and not tensors[name].is_meta}

    def close(self, is_final: bool) -> None:
        """The script leaves its loop, with the final weights or without."""
        if not self.is_closed:
            self.is_closed = True
            self._final = digest_of(self.tensors()) if is_final else None

    def next_pass(self) -> None:
        self._newest = None

    def add(self, scores: Scores) -> Digest:
        """Note the scores of the present weights; returns their digest. Raises UsageError: these were scored before."""
        digest = digest_of(self.tensors())
        if self._newest == (digest, self.is_closed):
            raise UsageError(
                "degan.score is called twice for the same model; pass all cases and metrics in one call, with the "
                "validation cases inside the loop and the test cases after it"
            )
        self._newest = (digest, self.is_closed)

        if self.is_closed and digest == self._final:
            self.test = scores
        elif self.is_closed:
            self.why_no_test = NOT_FINAL if self._final else "the script has left its loop before the final model"
        return digest
