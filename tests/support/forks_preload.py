"""Imported once by the server of `tests.support.forks`: all that a worker loads."""

import gc
import os

os.environ.setdefault("OMP_NUM_THREADS", "1")

import sklearn.datasets  # noqa: F401
import torch
import torch._dynamo  # The first step of a `torch.optim` optimiser loads it, in three seconds.

from tests.support import product

product.import_all()
torch.set_num_threads(1)
# A collection in a fork would write to each object, and so copy its memory.
gc.freeze()
