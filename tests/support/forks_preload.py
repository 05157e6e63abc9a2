"""Imported once by the server of `tests.support.forks`: all that a worker loads."""

import gc
import os

os.environ.setdefault("OMP_NUM_THREADS", "1")

import sklearn.datasets  # noqa: F401
import torch
import torch._dynamo  # The first step of a `torch.optim` optimiser loads it, in three seconds.
from PIL import Image

import degan.settings
from degan.outgoing.vocabulary import Vocabulary
from degan.reports import page
from degan.storage.runs import environment
from tests.support import product

product.import_all()
torch.set_num_threads(1)

# A worker fills these caches once, which is much of the CPU time of a tiny run.
for name in page._environment().list_templates(["html"]):
    page._environment().get_template(name)
environment.describe([], {})
degan.settings.dump(degan.settings.load("smoke"))
Vocabulary("")
Image.preinit()

# A collection in a fork would write to each object, and so copy its memory.
gc.freeze()
