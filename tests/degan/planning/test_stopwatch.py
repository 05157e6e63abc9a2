"""What the stopwatch counts as the time of a batch."""

import pytest
import torch

import degan.settings
from degan.datasets import load
from degan.planning import stopwatch
from degan.training.gan.gan_pair import GanPair
from tests.support.devices import on_device

SMALL = "model={name: mlp, latent: 4, hidden: 8, image_size: 8}", "data={name: digits, batch_size: 4}"
COVARIANCES = 10


@pytest.mark.slow
@on_device
def test_a_batch_has_its_share_of_a_refresh_unless_a_device_trains_meanwhile(device):
    patch = pytest.MonkeyPatch()
    patch.setattr(stopwatch, "median_time_s", lambda *arguments: 1.0)

    source = load(degan.settings.load("smoke", SMALL).data, 8, "train")
    soap = degan.settings.load("smoke", [*SMALL, "optimiser.algorithm=soap"])
    on_cpu, on_gpu = (stopwatch.Stopwatch(source, None, one) for one in (torch.device("cpu"), device))
    assert on_cpu.step(degan.settings.load("smoke", SMALL), 1).batch_s == 1
    # Each of the covariances takes a second, in every tenth step.
    assert on_cpu.step(soap, 1).batch_s == pytest.approx(1 + COVARIANCES / 10)
    assert on_gpu.step(soap, 1).batch_s == 1 / stopwatch.TIMED_DEVICE_STEPS
    assert on_gpu.step(soap, 1).refresh_s == COVARIANCES


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("mode", "is_captured"), [("partial_exchange", True), ("multi_discriminator", False)])
@on_device
def test_the_timed_step_is_captured_if_the_modes_own_is(device, mode, is_captured):
    calls, run = [], GanPair.gradients
    patch = pytest.MonkeyPatch()
    patch.setattr(GanPair, "gradients", lambda *arguments: calls.append(1) or run(*arguments))

    def eager_steps(work, *arguments):
        calls.clear()
        work()
        return 1.0 + len(calls)

    patch.setattr(stopwatch, "median_time_s", eager_steps)
    settings = degan.settings.load("smoke", [*SMALL, f"mode={{name: {mode}}}"])
    batch_s = stopwatch.Stopwatch(load(settings.data, 8, "train"), None, device).step(settings, 1).batch_s
    assert (batch_s == 1 / stopwatch.TIMED_DEVICE_STEPS) == is_captured
