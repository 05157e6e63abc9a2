"""The doctor's check of the device: a training step of the experiment, and on a GPU also its capture."""

import contextlib
import math
import time

import numpy as np
import torch

from degan.core.runtime.trial_steps import TrialSteps, typical
from degan.data.base import Source
from degan.data.shard import Shard
from degan.errors import UsageError
from degan.settings import Experiment
from degan.training import build
from degan.training.device import device_memory
from degan.training.device.choice import accelerators, fallback_warning, take_device
from degan.training.device.random_generators import seeded
from degan.training.learner.accumulation import Batches
from degan.training.learner.gradient_learner import GradientLearner
from degan.training.learner.masked import MaskedLearner
from degan.training.tasks import loss_trial
from degan.utils import device_errors
from peers.bus.redis.diagnosis import printable
from peers.doctor.findings import FAIL, OK, WARN, Finding, format_bytes

# The number of samples for `adapt_to`; the whole dataset would take minutes.
MAX_SAMPLES = 256
TIMED_STEPS = 8


def finding(settings: Experiment, source: Source | None) -> Finding:
    """Report the device of this host's first worker, and whether a training step runs on it.

    Args:
        source: the training data; None if it is missing, or if a script trains.
    """
    try:
        device = take_device(settings.device)
    except UsageError as error:
        why, _, fix = str(error).partition("; ")
        return Finding("device", FAIL, why, fix)
    seen = f"auto: {device} would be used" if settings.device == "auto" else settings.device
    try:
        seen += _describe_gpu(device)
        if source is None:
            return _passed(settings, f"{seen}; no step was tried")
        with seeded(settings.seed, device):
            learner, shard = _build(settings, source, device)
            step_s, is_finite = _try_step(learner, shard)
            later_steps = _try_capture(learner, shard) if is_finite else ""
            del learner
    except (UsageError, RuntimeError, TypeError) as error:
        # Such as a torch without kernels for this GPU, or an operation that the backend lacks.
        why, _, fix = printable(device_errors.explain(error) or str(error).strip().partition("\n")[0]).partition("; ")
        return Finding("device", FAIL, f"{seen}; a step fails: {why}", fix or _suggest_fix(device))
    finally:
        # A device that has failed refuses this too.
        with contextlib.suppress(RuntimeError):
            device_memory.release()

    seen += f"; a first step took {step_s:.2g} s"
    if device.type == "cuda":
        seen += f" and {format_bytes(torch.cuda.max_memory_allocated(device))}"
    seen += later_steps
    if not is_finite:
        return Finding("device", WARN, f"{seen}, and its gradient is not finite", "check the data and the loss")
    if settings.device == "auto" and device.type == "cpu" and (others := accelerators()):
        seen += f"; set device: {others[0].type} for this host's accelerator"
    return _passed(settings, seen)


def time_step(settings: Experiment, source: Source) -> float:
    """The time of a training step, once `finding` has prepared the kernels."""
    device = take_device(settings.device)
    try:
        with seeded(settings.seed, device):
            learner, shard = _build(settings, source, device)
            return min(_try_step(learner, shard)[0] for _ in range(2))
    finally:
        device_memory.release()


def _passed(settings: Experiment, seen: str) -> Finding:
    why, _, fix = fallback_warning(settings.device).partition("; ")
    return Finding("device", WARN, f"{seen}; {why}", fix) if why else Finding("device", OK, seen)


def _describe_gpu(device: torch.device) -> str:
    if device.type != "cuda":
        return ""
    gpu = torch.cuda.get_device_properties(device)
    return f" ({gpu.name}, {format_bytes(gpu.total_memory)})"


def _suggest_fix(device: torch.device) -> str:
    return "correct this" if device.type == "cpu" else "correct this, check torch and the driver, or set device: cpu"


@device_memory.in_training
def _build(settings: Experiment, source: Source, device: torch.device) -> tuple[GradientLearner, Shard]:
    learner = build.of_source(typical(settings), source, 0, device)
    size = settings.data.batch_size
    indices = np.random.default_rng(settings.seed).permutation(len(source))[: max(size, MAX_SAMPLES)]
    shard = Shard(source, indices, settings.seed, 0, size)
    learner.adapt_to(shard)
    return learner, shard


def _try_capture(learner: GradientLearner, shard: Shard) -> str:
    """Take steps as a worker does, and describe them; "" unless it would try to capture them."""
    if not (isinstance(learner, MaskedLearner) and learner.masks and learner.captures.is_enabled):
        return ""
    trial = TrialSteps(learner, shard.next_batch())

    def milliseconds() -> str:
        trial.warm_up()
        began_s = time.perf_counter()
        trial.take(TIMED_STEPS)
        return f"{1000 * (time.perf_counter() - began_s) / TIMED_STEPS:,.1f} ms"

    first = milliseconds()
    if not learner.captures.is_enabled:
        return f"; the capture failed, and an eager step takes {first}"
    learner.captures.disable()
    return f"; a step takes {milliseconds()} eager, and {first} captured"


@device_memory.in_training
def _try_step(learner: GradientLearner, shard: Shard) -> tuple[float, bool]:
    """Run one training step; returns its time in seconds, and whether the gradient is finite."""
    batch = shard.next_batch()
    section = (0, learner.size)
    if learner.settings.optimiser.accumulate > 1:
        batch = Batches.of([batch, shard.next_batch()], not learner.sample_shape)

    began_s = time.perf_counter()
    with learner.passes.trial_mode(), loss_trial.forbid_grad_scaler():
        gradient, _ = learner.gradients(section, batch)
    if not learner.has_skipped:
        learner.apply(section, gradient)
    # Waits for the device.
    is_finite = math.isfinite(float(gradient.sum()))
    return time.perf_counter() - began_s, is_finite
