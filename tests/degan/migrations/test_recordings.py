"""A recording that does not state its step has that of a run with one exchange in a step."""

import numpy as np
import pytest
from safetensors.numpy import save_file

import degan.settings
from degan.storage.runs.recordings import Recording


@pytest.mark.parametrize(("metadata", "step"), [(None, 3), ({"step": "2"}, 2)])
def test_the_step_of_a_recording(tmp_path, metadata, step):
    settings = degan.settings.load("smoke", ["mode={name: gossip, averaging_rounds: 3}"])
    save_file({"1": np.zeros(2, np.float32)}, path := tmp_path / "000007.safetensors", metadata)
    assert Recording(7, 0, path).step(settings) == step
