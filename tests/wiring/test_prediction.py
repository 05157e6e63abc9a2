"""A new volume is cut and scaled as the run's `data` block says, against the same steps in NumPy."""

import nibabel
import numpy as np
import pytest
import torch

import degan
from degan.cli import export

LOW, HIGH = 200, 710
CLASSES = ["normal", "cyst"]


def volume(seed):
    """Voxels towards the patient's right, front and head; some are outside the window."""
    return np.random.default_rng(seed).integers(0, 1000, (8, 5, 8)).astype(np.int16)


def write(path, seed):
    path.parent.mkdir(parents=True, exist_ok=True)
    nibabel.save(nibabel.Nifti1Image(volume(seed), np.eye(4)), path)
    return path


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("volumes")
    for seed, name in enumerate(["train/normal/a", "train/cyst/b", "train/cyst/c", "test/normal/d", "test/cyst/e"]):
        write(folder / f"data/{name}.nii", seed)
    data = {"name": "folder", "root": str(folder / "data"), "classes": CLASSES, "batch_size": 4}
    settings = {
        "peers": 1,
        "data": data | {"plane": "coronal", "window": [LOW, HIGH]},
        "classifier": {"name": "logistic", "image_size": 8},
        "mode": {"name": "local"},
        "run": {"steps": 2, "evaluate_every": 0},
    }
    return degan.train(settings, out=folder / "run", processes=False)


@pytest.mark.parametrize(("is_exported", "window"), [(False, None), (True, None), (False, (0, 1020))])
def test_a_volume_is_cut_in_the_plane_and_scaled_by_the_window_of_the_training(run, tmp_path, is_exported, window):
    model = run
    if is_exported:
        model = degan.Run(tmp_path / "model.safetensors")
        assert export.main([str(run.folder), "--out", str(model.folder)]) == 0
    found = model.predict(write(tmp_path / "new.nii", 9), window=window)

    # Coronal slices from the front, with the head at the top and the patient's left on the right.
    slices = volume(9)[::-1, ::-1, ::-1].transpose(1, 2, 0)
    low, high = window or (LOW, HIGH)
    samples = torch.from_numpy(2 * ((slices[:, None] - low) / (high - low)).clip(0, 1) - 1).float()
    expected = run.network()(samples).detach().softmax(dim=1).numpy()
    # The images have 8 bits.
    np.testing.assert_allclose(found.probabilities, expected, atol=3e-3)
    assert list(found.predictions) == [CLASSES[label] for label in expected.argmax(axis=1)]
