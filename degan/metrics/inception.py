"""Inception-v3 features (pool3, 2048 values), by torch-fidelity, from a weights file that the user supplies.

The network is the port of TensorFlow's 2015 model, with which published Frechet distances are measured. Images are
resized as in TensorFlow, and their pixels are rounded to bytes. The file is pt_inception-2015-12-05-6726825d.pth of
pytorch-fid, or weights-inception-2015-12-05-6726825d.pth of torch-fidelity, which are the same file. Any other file is
read without unpickling objects.
"""

import io
from pathlib import Path

import torch

from degan.errors import UsageError, WeightsError
from degan.models.state_dict_file import read_state_dict
from degan.training.device.random_generators import seeded
from degan.training.device.transfers import to_device
from degan.utils.content_digests import sha256_of_file
from degan.utils.installing import install_command
from degan.utils.paths import expand

FEATURES = "2048"
# By the convention of `torch.hub`, the published names end with the first eight digits.
PUBLISHED_SHA256 = "6726825d0af5f729cebd5821db510b11b1cfad8faad88a03f1befd49fb9129b2"
_EXPECTED_FORMAT = "expected pytorch-fid's or torch-fidelity's Inception weights of 2015-12-05, .pth or .safetensors"


class InceptionFeatures:
    """The network up to its last pooling, from a weights file.

    Args:
        path: a state dict, saved by torch or as safetensors.

    Attributes:
        sha256: the hash of the weights file.

    Raises:
        WeightsError: the file is missing, is unreadable, or has a different architecture.
        UsageError: torch-fidelity is not installed.
    """

    def __init__(self, path: str | Path, device: str | torch.device = "cpu") -> None:
        path = expand(path, "--inception")
        state = read_state_dict(path, _EXPECTED_FORMAT, PUBLISHED_SHA256)
        try:
            from torch_fidelity.feature_extractor_inceptionv3 import FeatureExtractorInceptionV3
        except ImportError:
            raise UsageError(f"--inception needs torch-fidelity: {install_command('inception')}") from None
        buffer = io.BytesIO()
        torch.save(state, buffer)
        buffer.seek(0)
        try:
            with seeded(0):
                network = FeatureExtractorInceptionV3("degan", [FEATURES], feature_extractor_weights_path=buffer)
        except RuntimeError as error:
            why = " ".join(str(error).split())[:200]
            raise WeightsError(f"{path}: {why}; {_EXPECTED_FORMAT}") from None
        self.sha256 = sha256_of_file(path)
        self._device = torch.device(device)
        self._network = network.to(self._device)

    @torch.no_grad()
    def features(self, samples: torch.Tensor) -> torch.Tensor:
        """float32 `(batch, 1 or 3, H, W)` in [-1, 1] to float32 `(batch, 2048)`; grey is repeated three times.

        Raises:
            ValueError: the samples are not images of 1 or 3 channels.
        """
        if samples.ndim != 4 or samples.shape[1] not in (1, 3):
            raise ValueError(f"Inception needs images (batch, 1 or 3, H, W), got {tuple(samples.shape)}")
        scaled = (to_device(samples, self._device, torch.float32) + 1) * 127.5
        pixels = scaled.round().clamp(0, 255).to(torch.uint8)
        found: torch.Tensor = self._network(pixels.expand(-1, 3, -1, -1))[0]
        return found
