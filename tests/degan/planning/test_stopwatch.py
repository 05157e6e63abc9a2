"""What the stopwatch counts as the time of a batch."""

from __future__ import annotations

import pytest
import torch

import config
from degan.datasets import load
from degan.planning import stopwatch
from tests.support.devices import on_device

SMALL = "model={name: mlp, latent: 4, hidden: 8, image_size: 8}", "data={name: digits, batch_size: 4}"
COVARIANCES = 10


@pytest.mark.slow
@on_device
def test_a_batch_has_its_share_of_a_refresh_unless_a_device_trains_meanwhile(device):
    patch = pytest.MonkeyPatch()
    patch.setattr(stopwatch, "median_time_s", lambda *arguments: 1.0)

    def added_s(watch, *changes):
        return watch.step(config.load("smoke", [*SMALL, *changes]), 1).batch_s - 1.0

    source = load(config.load("smoke", SMALL).data, 8, "train")
    on_cpu, on_gpu = (stopwatch.Stopwatch(source, None, one) for one in (torch.device("cpu"), device))
    soap, late = "optimiser.algorithm=soap", "optimiser.refresh_delay=4"
    assert added_s(on_cpu) == 0
    # Each of the covariances takes a second, in every tenth step.
    assert (
        added_s(on_cpu, soap) == added_s(on_cpu, soap, late) == added_s(on_gpu, soap) == pytest.approx(COVARIANCES / 10)
    )
    assert added_s(on_gpu, soap, late) == pytest.approx((COVARIANCES - 4) / 10)
