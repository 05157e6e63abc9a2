"""Decides whether integral floats and one-hot rows are class labels, or raw targets for a custom loss.

The loss is tried on two items. If it accepts the targets as they are, they stay raw.
"""

import contextlib
from collections.abc import Callable
from typing import Any

import torch

from degan import user_code
from degan.errors import UsageError


def loss_accepts(take: Callable[[], Any]) -> bool:
    """Whether the user's loss, in either signature, works for their classifier on the batch that `take` returns."""
    loss = user_code.optional_part("loss")
    with user_code.fixed_seed(), torch.no_grad(), contextlib.suppress(UsageError):
        batch = take()
        network = user_code.made("classifier", "classifier.name")
        if not isinstance(network, torch.nn.Module):
            return False
        network.eval()
        for call_loss in (lambda: loss(network(batch[0]), batch[1]), lambda: loss(network, batch)):
            with contextlib.suppress(UsageError):
                user_code.call("loss", call_loss)
                return True
    return False
