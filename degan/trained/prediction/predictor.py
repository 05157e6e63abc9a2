"""Loads a model from a run or a file, and runs it on batches of samples."""

import inspect
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from torch import nn

from degan import user_code
from degan.data.base import Batch, batch_size_for
from degan.data.custom.raw import RawSource
from degan.data.custom.raw_parts import RawPart
from degan.data.custom.sample import format_shape
from degan.data.names import few
from degan.errors import UsageError
from degan.features.script.script_model import WEIGHTS_ONLY_HINT, is_from_script
from degan.settings.schema.models import AnyOwn
from degan.storage.artifacts import description, model_file
from degan.storage.artifacts.description import Description
from degan.storage.artifacts.model_file import OnnxNetwork
from degan.storage.artifacts.rebuilding import load_settings
from degan.storage.runs import model_names
from degan.storage.runs.model_names import Name
from degan.trained.as_called import OUTPUTS, TracedCall, capture_call, named_outputs, tensors_of
from degan.trained.prediction.inputs import Arguments, Parameters
from degan.trained.saved import Saved, check_no_model_options
from degan.training.device import device_memory
from degan.training.device.choice import pick_for_command
from degan.training.device.random_generators import CPU
from degan.training.device.transfers import to_device
from degan.training.optim.names import DISCRIMINATOR, network_of
from degan.training.tasks import task
from degan.utils.signatures import signature_of

PROBABILITIES = "probabilities"
_BATCH_SIZE = 64
_NEEDS_LABELS = "your loss passes the labels to the model, but new images have none; call it yourself: degan.load(RUN)"

# Arrays by name, each with one row per sample.
BatchOutputs = dict[str, np.ndarray]


class Predictor:
    """A network on its device. An ONNX file takes its inputs on the CPU, whatever its device is."""

    @device_memory.explain_oom("loading the model", "add --device cpu")
    def __init__(self, described: Description, network: nn.Module, device: torch.device) -> None:
        self.described = described
        self._network = network.to(device)
        self._device = device
        self._settings = described.experiment()
        self._has_checked_labels = False

    @classmethod
    def load(cls, path: Path, worker: int | None, model: Name | None, device_name: str | None) -> Predictor:
        """Load the model of a run folder or an export. Raises UsageError if there is none, or if it cannot predict."""
        if device_name is not None and not re.fullmatch(r"[a-z_]+(:[0-9]{1,4})?", device_name):
            raise UsageError(f"--device {device_name}: expected auto, cpu, or an accelerator such as cuda or cuda:1")
        device = pick_for_command(device_name, "auto" if model_file.is_model_file(path) else load_settings(path).device)
        if is_from_script(path):
            raise UsageError(f"{path} was trained by a script: {WEIGHTS_ONLY_HINT}")
        network: nn.Module
        if model_file.is_onnx(path):
            check_no_model_options(path, worker, model)
            is_usable = device_name not in (None, "auto") or OnnxNetwork.can_use(device)
            network = graph = OnnxNetwork(path, device if is_usable else CPU)
            described, device = graph.described, CPU
        else:
            model = model or (None if model_file.is_model_file(path) else model_names.default_name(load_settings(path)))
            saved = Saved.load(path, worker, model)
            network = saved.network
            described = description.with_output_type(saved.description, saved.network, is_corrected=True)

        if described.kind == "generator":
            raise UsageError(f"{path} has a generator, which predicts nothing; use degan generate")
        if untrained := [one for one in described.training.untrained if network_of(one) != DISCRIMINATOR]:
            raise UsageError(
                f"{path} lacks {few(untrained)}, which stayed at the sites (keep_local); predict "
                "with the model of a site"
            )
        if described.kind == "classifier" and described.outputs == "values":
            raise UsageError(
                f"{path}: this model's final activation does not output probabilities; pass its run folder instead"
            )
        return cls(described, network, device)

    def use_window(self, window: tuple[float, float]) -> None:
        """Scale all values of more than 8 bits by this range, overriding the range used in training."""
        steps = self.described.preprocessing.with_window(window)
        self.described = msgspec.structs.replace(self.described, preprocessing=steps)

    @property
    def batch_size(self) -> int:
        """The inference batch size; for a custom network, its training batch size."""
        shape = self.described.sample_shape
        is_custom = isinstance(self._settings.classifier, AnyOwn) or not shape
        return (
            self._settings.data.batch_size
            if is_custom
            else batch_size_for(_BATCH_SIZE, shape if len(shape) == 3 else (1,))
        )

    def parameters(self) -> Parameters:
        """Return the input names of a custom model."""
        if isinstance(self._network, OnnxNetwork):
            return Parameters(tuple(one.name for one in self.described.inputs))
        named = self._named_parameters()
        required = tuple(one.name for one in named if one.default is one.empty)
        return Parameters(required, tuple(one.name for one in named if one.name not in (*required, "labels")))

    def _named_parameters(self) -> list[inspect.Parameter]:
        parameters = signature_of(self._network.forward).parameters.values()
        return [one for one in parameters if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)]

    @device_memory.explain_oom("predicting", "add --device cpu")
    @torch.no_grad()
    def answers(self, samples: Sequence[Any]) -> BatchOutputs:
        """Return a classifier's `probabilities`, or any other model's `named_outputs`. Raises UsageError."""
        described = self.described
        if isinstance(samples[0], Arguments):
            outputs = self._run_on_arguments({name: torch.stack([one[name] for one in samples]) for name in samples[0]})
        elif described.kind == "model":
            outputs = self._run_via_loss(samples)
        else:
            outputs = user_code.call("classifier", self._network, torch.stack(list(samples)).to(self._device))

        named = {name: one.detach().cpu() for name, one in named_outputs(outputs).items()}
        if described.kind == "classifier":
            return {PROBABILITIES: description.to_probabilities(named[OUTPUTS], described.outputs).numpy()}
        if named[OUTPUTS].shape[:1] != (len(samples),):
            raise UsageError(
                f"your model gives {format_shape(tuple(named[OUTPUTS].shape)) or 'one number'} for {len(samples)} "
                "samples; let it return one row for each, or call it yourself: degan.load(RUN)"
            )
        return {
            name: (one.float() if one.dtype == torch.bfloat16 else one).numpy()
            for name, one in named.items()
            if one.shape[:1] == (len(samples),)
        }

    def _run_on_arguments(self, tensors: dict[str, torch.Tensor]) -> Any:
        if isinstance(self._network, OnnxNetwork):
            return self._network(*(tensors[one.name] for one in self.described.inputs))
        # NumPy defaults to float64.
        dtype = next((one.dtype for one in self._network.parameters() if one.is_floating_point()), torch.float32)
        named = {
            name: to_device(one, self._device, dtype if one.is_floating_point() else None)
            for name, one in tensors.items()
        }
        # Hooks and positional-only parameters expect the required arguments by position.
        positional = [
            one.name for one in self._named_parameters() if one.default is one.empty and one.kind != one.KEYWORD_ONLY
        ]
        arguments = [named.pop(name) for name in positional]
        return user_code.call("model", lambda: self._network(*arguments, **named))

    def _run_via_loss(self, samples: Sequence[Any]) -> Any:
        """Run a custom model, whose loss builds its inputs from a batch."""
        if isinstance(self._network, OnnxNetwork):
            positions = [one.of_batch for one in self.described.inputs]
            tensors = tensors_of(self._collate(samples, label=0))[: 1 if self.described.sample_shape else None]
            if any(position is None or position >= len(tensors) for position in positions):
                raise UsageError(
                    "your loss computes the model's inputs from more than these samples, and an ONNX file does not "
                    "hold the loss; name the run folder or a .safetensors file, with --code"
                )
            return self._network(*(tensors[position or 0] for position in positions))

        if self.described.sample_shape and self.described.classes > 1 and not self._has_checked_labels:
            self._has_checked_labels = True
            with user_code.fixed_seed():
                one = self._capture_call(samples, label=0).inputs
            with user_code.fixed_seed():
                other = self._capture_call(samples, label=1).inputs
            if not all(name in other and torch.equal(one[name], other[name]) for name in one):
                raise UsageError(_NEEDS_LABELS)
        called = self._capture_call(samples, label=0)
        return user_code.call("model", called.whole, *called.inputs.values())

    def _capture_call(self, samples: Sequence[Any], label: int) -> TracedCall:
        step = task.task_of(self._settings, self._network, self.described.sample_shape).step
        return capture_call(step, self._network, self._collate(samples, label))

    def _collate(self, samples: Sequence[Any], label: int) -> Any:
        """Collate samples as a loss gets them in training. Samples that degan read itself all get the label `label`."""
        labels = torch.full((len(samples),), label)
        is_raw = not self.described.sample_shape
        empty = np.zeros(0, np.int64)
        source = RawSource(RawPart([], empty, empty), (), ())
        collated = source.collate(list(samples)) if is_raw else torch.stack(list(samples))
        return task.on_device(Batch(collated, labels), is_raw, self._device)
