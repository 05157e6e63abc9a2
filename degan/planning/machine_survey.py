"""Inspects this machine for the plan: its hardware, and the pretrained weights that it can get."""

import os

from degan.errors import WeightsError
from degan.models import pretrained
from degan.planning.inputs import Machine, Options
from degan.settings.schema.experiment import Kind
from degan.settings.schema.models import DINOV2, EFFICIENTNET, RESNET
from degan.storage.runs.environment import usable_cores
from degan.training.device.choice import accelerators, take_device
from degan.training.loading.device_shard import DeviceShard


def inspect_machine(options: Options) -> Machine:
    """The hardware alone. Raises UsageError: the requested device is not available."""
    device = take_device(options.device or "auto")
    limit = os.environ.get("OMP_NUM_THREADS", "")
    machine = Machine(usable_cores(), threads=int(limit) if limit.isdecimal() else None)
    available = accelerators()
    if device.type != "cpu":
        gpus = 1 if ":" in (options.device or "") else len(available)
        return machine._replace(device=device.type, gpus=gpus, shard_bytes=DeviceShard.capacity_bytes(device))
    return machine._replace(unused_device=available[0].type) if available and not options.device else machine


def missing_weights(options: Options, kind: Kind | None) -> dict[str, str]:
    """Fetch the pretrained weights that the plan may need; returns why that is impossible, by name."""
    is_needed = {RESNET: kind == "photos" or (options.is_folder and kind is None), DINOV2: kind is not None}
    is_needed[EFFICIENTNET] = kind == "photos"
    missing = {}
    for name in filter(is_needed.get, is_needed):
        try:
            pretrained.fetch(name)
        except WeightsError as error:
            missing[name] = str(error)
    return missing
