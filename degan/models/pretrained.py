"""Pretrained weights by their name on the Hugging Face hub: from the cache folder, or downloaded into it once.

Only safetensors are read, so nothing is unpickled. The weights that degan names itself come from a pinned revision and
have a known digest. A download is checked before it is stored. A site without internet needs only a copy of the folder.
"""

import hashlib
import logging
from collections.abc import Sequence
from pathlib import Path

import safetensors.torch
import torch

from degan.errors import WeightsError
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import (
    DINOV2,
    EFFICIENTNET,
    RESNET,
    Pretrained,
    PrivateClassifier,
    PrivateGenerator,
    Projected,
)
from degan.utils.atomic import write_atomically
from degan.utils.cache import locked
from degan.utils.paths import cache_folder

log = logging.getLogger(__name__)

# The pinned commits of the hub's repositories. Other names follow their main branch, and the workers compare the
# digests.
REVISIONS = {
    RESNET: "491b427b45c94c7fb0e78b5474cc919aff584bbf",
    DINOV2: "ed25f3a31f01632728cabb09d1542f84ab7b0056",
    EFFICIENTNET: "29046ba6cc39eacfd5c7e6ffc1ae6188cfaa7609",
}
DIGESTS = {
    RESNET: "80c49dee3da4822c009c5a7fe591e9223c5a2cfcf95a4067ca4dfb5a7b89c612",
    DINOV2: "ae1e99fcefd534ed978cdeb8326f08030c96e28b7a81ffcbc98a857c84d14be1",
    EFFICIENTNET: "96c33bc4ce15e6f834b0f7da41d4bae33547fff1e88e0ba1e812a148693d5dd4",
}
FOLDER, FILE = "weights", "model.safetensors"
LOCK_TIMEOUT_S = 1800.0
# ImageNet's channel statistics, which these networks expect.
MEAN, STD = (0.485, 0.456, 0.406), (0.229, 0.224, 0.225)


def required_weights(settings: Experiment) -> list[str]:
    network = settings.model or settings.classifier
    names = (
        [network.features] if isinstance(network, Projected | Pretrained | PrivateClassifier | PrivateGenerator) else []
    )
    if settings.regularisation.frechet:
        names.append(EFFICIENTNET)
    return [*names, DINOV2] if settings.run.dinov2_metrics else names


def fetch(name: str) -> Path:
    """Return the cached weights file, downloading it if needed. Raises WeightsError if that fails, or CacheError."""
    path = cache_folder(FOLDER) / f"{name.replace('/', '--')}.safetensors"
    if not path.exists():
        with locked(path.with_suffix(".lock"), LOCK_TIMEOUT_S, f"fetching {name}"):
            if not path.exists():
                write_atomically(path, _download(name, path.parent))
    return path


def _download(name: str, folder: Path) -> bytes:
    """Download a weights file, and return its verified content. Raises WeightsError."""
    log.info("starting: fetching the weights %s (once)", name)
    # The hub's client keeps a cache of its own, in which a damaged copy would stay.
    for is_forced in (False, True):
        content = _from_hub(name, folder, is_forced)
        if _parse_verified(name, content) is not None:
            return content
    raise WeightsError(
        f"the download of {name} is damaged or has an unexpected digest, and was not stored; check your proxy and "
        f"HF_ENDPOINT, or run degan fetch {name} on another machine and copy its file to {folder}"
    )


def _from_hub(name: str, folder: Path, is_forced: bool) -> bytes:
    from huggingface_hub import hf_hub_download

    # The client logs each attempt.
    logging.getLogger("huggingface_hub").setLevel(logging.ERROR)
    try:
        return Path(hf_hub_download(name, FILE, revision=REVISIONS.get(name), force_download=is_forced)).read_bytes()
    except Exception as error:  # Its errors are those of an HTTP library that changes with its version.
        fix = f"check the name, or run degan fetch {name} on a machine with internet and copy its file there"
        if name in REVISIONS:
            fix = "run degan fetch on a machine with internet, and copy its files there"
        raise WeightsError(
            f"the weights {name} are not in {folder}, and cannot be downloaded from huggingface.co "
            f"({type(error).__name__}); {fix}"
        ) from None


def load(name: str) -> tuple[dict[str, torch.Tensor], str]:
    """Return the tensors by name, and their file's SHA-256. Raises like `fetch`, or WeightsError if it is damaged."""
    path = fetch(name)
    checked = _parse_verified(name, path.read_bytes())
    if checked is None:
        raise WeightsError(f"{path} is damaged, or not {name}; delete it, and run degan fetch {name}")
    tensors, digest = checked
    return {key: tensor.float() for key, tensor in tensors.items()}, digest


def _parse_verified(name: str, content: bytes) -> tuple[dict[str, torch.Tensor], str] | None:
    """Return the tensors and the digest of a file; None if its digest is wrong or it is not a safetensors file."""
    digest = hashlib.sha256(content).hexdigest()
    if digest != DIGESTS.get(name, digest):
        return None
    try:
        return safetensors.torch.load(content), digest
    except safetensors.SafetensorError:
        return None


def _on_device_of(images: torch.Tensor, values: Sequence[float]) -> torch.Tensor:
    # A copy to an accelerator would synchronise with it.
    return images.new_tensor(values) if images.is_cpu else torch.stack([images.new_full((), one) for one in values])


def normalise(images: torch.Tensor) -> torch.Tensor:
    """Normalise images (batch, 1 or 3, height, width) in [-1, 1] for a pretrained network, giving three channels."""
    mean, std = (_on_device_of(images, values).view(1, 3, 1, 1) for values in (MEAN, STD))
    return (images + (1 - 2 * mean)) / (2 * std)
