"""bfloat16 on the worker's own GPU, with stand-ins for the GPUs: the first has it, the second is too old."""

import threading

import pytest
import torch

from degan.errors import UsageError
from degan.settings.schema.models import Optimiser
from degan.training.device.precision import dtype_of, has_bfloat16, without_tf32

NEW, OLD = torch.device("cuda:0"), torch.device("cuda:1")


@pytest.fixture(autouse=True)
def gpus(monkeypatch):
    monkeypatch.setattr(torch.version, "hip", None)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device=None: (7, 5) if device == OLD else (9, 0))
    # The present device is the first one, whatever the worker's is.
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda including_emulation=True: True)


def test_the_workers_own_gpu_is_asked():
    assert has_bfloat16(NEW) and has_bfloat16(torch.device("cpu")) and not has_bfloat16(OLD)
    assert [dtype_of(Optimiser(mixed_precision=True), one) for one in (NEW, OLD)] == [torch.bfloat16, torch.float16]
    assert dtype_of(Optimiser(mixed_precision="float16"), NEW) == torch.float16
    with pytest.raises(UsageError, match="optimiser.mixed_precision: .*cuda:1"):
        dtype_of(Optimiser(mixed_precision="bfloat16"), OLD)


@pytest.mark.parametrize("device", [NEW, torch.device("cpu")])
def test_threads_that_turn_tf32_off_together_leave_the_flag_as_it_was(device):
    entered, first_left = threading.Event(), threading.Event()

    def second():
        with without_tf32(device):
            entered.set()
            first_left.wait(10)

    thread = threading.Thread(target=second)
    with without_tf32(device):
        assert torch.backends.cudnn.conv.fp32_precision == ("ieee" if device == NEW else "tf32")
        thread.start()
        entered.wait(0.2)
    first_left.set()
    thread.join(10)
    assert entered.is_set() and torch.backends.cudnn.allow_tf32
