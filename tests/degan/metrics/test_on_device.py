"""On an accelerator, generated images reach the host only as features or bytes, and in few batches."""

import pytest
import torch

import degan.settings
from degan.assemble import build_setup
from degan.cli import generate
from degan.metrics import dinov2, evaluate, utility
from degan.metrics.nearest import CANDIDATES, NearestIndex
from tests.degan.test_on_device import SMALL, output_of, run_of
from tests.support.devices import REAL, counted, on_device
from tests.support.pretrained import need

pytestmark = pytest.mark.slow

SIDE = 32
GAN = *SMALL, f"model.image_size={SIDE}", "conditional=true", "mode.name=local", "peers=1"
IMAGE_BYTES = 4 * SIDE**2


class Thumbnails:
    """Stands in for DINOv2."""

    key = "thumbnails"

    def __init__(self):
        self.batch_sizes = []
        self.devices = set()

    def features(self, images):
        self.batch_sizes.append(len(images))
        self.devices.add(images.device)
        return torch.nn.functional.avg_pool2d(images, SIDE // 4).flatten(1).cpu()


def setup_on(device, tmp_path, network, *changes):
    patch = pytest.MonkeyPatch()
    patch.setenv("DEGAN_CACHE", str(tmp_path / str(device)))
    patch.setattr(evaluate, "Dinov2", lambda device, side: network)
    patch.setattr(utility, "STEPS", 5)
    changes = "run.metrics=[dinov2, utility]", "run.evaluate_samples=500", "run.evaluate_reals=300", *changes
    return build_setup(degan.settings.load("smoke", [*GAN, f"device={device}", *changes]), 0)


@pytest.mark.costly
@on_device
def test_an_evaluation_has_the_metrics_of_the_cpu_and_fetches_no_samples(device, tmp_path, monkeypatch):
    monkeypatch.setattr("degan.metrics.copies.MAX_HELD_OUT", 10)
    monkeypatch.setattr("degan.metrics.copies.SAMPLES", 64)
    found = []
    for one in ("cpu", device):
        network = Thumbnails()
        setup = setup_on(one, tmp_path, network)
        setup.measure(False)
        largest_real_batch = max(network.batch_sizes)
        network.__init__()
        with counted() as counts:
            found.append([metric.value for metric in setup.measure(False)[0] if isinstance(metric.value, float)])

    assert found[1] == pytest.approx(found[0], rel=0.05 if REAL else 0, abs=0.02 if REAL else 0, nan_ok=True)
    assert network.devices == {device}
    assert len(network.batch_sizes) <= 3 and largest_real_batch > 200
    # The metrics draw 2,500 samples. The features of all are smaller than 60 of them.
    assert counts["bytes_to_host"] < 60 * IMAGE_BYTES
    assert counts["wait"] < 100


@pytest.mark.release
@on_device
def test_the_batch_size_of_the_evaluation_limits_the_passes_of_dinov2(device, tmp_path):
    network = Thumbnails()
    setup_on(device, tmp_path, network, "run.evaluate_batch_size=7").measure(False)
    assert max(network.batch_sizes) == 7


@on_device
def test_dinov2_waits_once_for_the_features_of_a_batch(device):
    need(dinov2.DINOV2)
    network = dinov2.Dinov2(device, dinov2.FAST_INPUT_SIDE)
    images = torch.rand(3, 3, SIDE, SIDE).to(device)
    with counted() as counts:
        network.features(images)
    assert (counts["wait"], counts["bytes_to_host"]) == (1, 3 * dinov2.WIDTH * 4)


@pytest.mark.parametrize("shape", [(3, 32, 32), (1, 20, 28), (1, 4, 4)])
@on_device
def test_the_search_takes_many_queries_at_once_and_has_the_distances_of_the_cpu(device, shape):
    images = torch.nn.functional.interpolate(torch.rand(300, shape[0], 4, 4) * 2 - 1, shape[1:], mode="bilinear")
    queries = torch.cat([images[:35].flip(3), -images[:35]])
    index, on_device_queries = NearestIndex(images.to(device), device), queries.to(device)
    with counted() as counts:
        found = index.distances(on_device_queries)

    # The root magnifies the rounding error of a distance of 0.
    torch.testing.assert_close(found, NearestIndex(images).distances(queries), rtol=0, atol=0.01 if REAL else 0.002)
    assert (counts["wait"], counts["bytes_to_host"]) == (1, len(queries) * CANDIDATES * 4)
    assert counts["kernels"] < 3 * len(queries)


@pytest.mark.release
@on_device
def test_a_checked_dataset_reaches_the_host_as_bytes(device, tmp_path):
    pytest.MonkeyPatch().setattr(utility, "STEPS", 5)
    run, count = run_of(tmp_path / "run", *GAN, f"device={device}"), 600
    with counted() as counts:
        output_of(generate.main, run, "--count", count, "--dataset", "--drop-copies", "--out", tmp_path / "made")

    assert len(list((tmp_path / "made").rglob("*.png"))) == count
    assert count * SIDE**2 < counts["bytes_to_host"] < 1.3 * count * SIDE**2
    assert counts["wait"] < 100
