"""Whole floats and one-hot rows beside a classifier's loss: class labels, or targets that the loss gets as they are?

The loss decides, in a trial on two items. It keeps its targets if it can use them.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import torch

from degan import user_code
from degan.errors import UsageError


def is_usable(take: Callable[[], Any]) -> bool:
    """Whether the user's loss, in either form, gives a number for their classifier on the batch of this function."""
    loss = user_code.optional("loss")
    with user_code.same_numbers(), torch.no_grad(), contextlib.suppress(UsageError):
        batch, network = take(), user_code.made("classifier", "classifier.name")
        if not isinstance(network, torch.nn.Module):
            return False
        network.eval()
        for form in (lambda: loss(network(batch[0]), batch[1]), lambda: loss(network, batch)):
            with contextlib.suppress(UsageError):
                user_code.call("loss", form)
                return True
    return False
