"""The outputs of a learner's network."""

import torch

from degan.models.evaluating import evaluating


@torch.no_grad()
def outputs_of(learner, samples):
    """In evaluation mode, on the CPU."""
    with evaluating(learner._first.module):
        return learner._first(samples.to(learner.device)).cpu()
