"""What the runtime asks of a learner: get the shared tensors, set them, train once, save and load its state.

`degan.training.learner` has the learners whose gradients degan computes, and `degan.training.script_learner` the one
that is the user's own loop.
"""

from __future__ import annotations

from degan.errors import UsageError


class LeftError(UsageError):
    """The learner's own pass has ended without a result, and no other one follows: the worker leaves its peers."""
