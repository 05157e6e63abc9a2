"""A private site from its settings, with a recipe whose sums are the weights of its images; and files of any format."""

import contextlib
from pathlib import Path

import numpy as np
from PIL import Image, PngImagePlugin

import degan.settings
from degan.data.shard import Shard
from degan.datasets import dataset
from degan.features.privacy.gaussian import mu_of
from degan.features.privacy.noisy_sum import Term
from degan.features.privacy.recipe import SumSpec
from degan.features.privacy.site import PrivateSite
from tests.support.pictures import save, save_dicom

SHARES = (0.25, 0.75)
# With this setting the experiment is an organiser's.
STUDY = {"study": "0123456789abcdef"}


def squared(epsilon):
    return mu_of(epsilon, 1e-5) ** 2


class Weights:
    """A recipe in which each image adds 1 to a value of its own."""

    digest = ""

    def __init__(self, count):
        self.answer_size = count
        self.stages = [[SumSpec("weights", share, (count,))] for share in SHARES]

    def inputs(self, images):
        return np.zeros((len(images), 1))

    def terms(self, stage, state, inputs, labels):
        return [Term(SHARES[stage], np.eye(len(inputs)))]


def site_of(root, home=None, epsilon=3, budget=None, is_invited=False, worker=0, may_resume=False, **data):
    """The site; its attribute `origins` has the file of each sample."""
    data = {"name": "folder", "root": str(root), "classes": ["a", "b"], "channels": 1, "split": {"kind": "own"}} | data
    privacy = {"epsilon": epsilon, "budget": budget, "tick_s": 0}
    blocks = {"data": data, "classifier": {"name": "private"}, "privacy": privacy}
    settings = degan.settings.build({"name": "e", "peers": 2, **blocks, **({"security": STUDY} if is_invited else {})})
    data_set = dataset(settings.data)
    source = data_set.read("train").resized(8)
    shard = Shard(source, np.arange(len(source)), 0, worker, 1)
    home = home or Path(root).parent / "home"
    home.mkdir(parents=True, exist_ok=True)
    found = data_set.record("folder")
    site = PrivateSite(settings, worker, Weights(len(source)), shard, found, data_set.history, home, may_resume)
    site.origins = source.origins.tolist()
    return site


@contextlib.contextmanager
def running(site):
    with site.reserving_budget(lambda: None):
        yield site


def train(site):
    """Release all stages; returns the last sums."""
    with running(site):
        return [site.release(stage, {}) for stage in range(len(SHARES))][-1]


def _with_text(path, values):
    text = PngImagePlugin.PngInfo()
    text.add_text("Comment", path.name)
    Image.fromarray(values).save(path, pnginfo=text)


def _nifti(path, values):
    import nibabel

    nibabel.save(nibabel.Nifti1Image(values, np.eye(4)), path)


# By the ending of the file's name, a function of the path and uint8 (height, width).
WRITERS = {
    ".png": save,
    ".bmp": save,
    ".tif": save,
    "-text.png": _with_text,
    "-rgb.png": lambda path, values: Image.fromarray(values).convert("RGB").save(path),
    "-rgba.tif": lambda path, values: Image.fromarray(values).convert("RGBA").save(path),
    "-palette.png": lambda path, values: Image.fromarray(values).convert("P").save(path),
    "-wide.png": lambda path, values: save(path, values.astype(np.uint16)),
    "-stretched.png": lambda path, values: save(path, values.astype(np.uint16) * 257),
    "-float.tif": lambda path, values: save(path, values.astype(np.float32)),
    ".dcm": save_dicom,
    "-rescaled.dcm": lambda path, values: save_dicom(
        path, values.astype(np.uint16) + 1024, RescaleSlope=1, RescaleIntercept=-1024
    ),
    "-inverted.dcm": lambda path, values: save_dicom(path, 255 - values, PhotometricInterpretation="MONOCHROME1"),
    ".nii.gz": _nifti,
}


def write(stem, ending, values):
    stem.parent.mkdir(parents=True, exist_ok=True)
    path = stem.with_name(stem.name + ending)
    WRITERS[ending](path, values)
    return path


def noise(seed, shape=(9, 12)):
    return np.random.default_rng(seed).integers(0, 256, shape, dtype=np.uint8)
