"""A model's description: its classes, its inputs and their preprocessing, its outputs, and how it is built.

`degan.trained.describing` derives it for a checkpoint. An export carries it as JSON, so the file needs no run
folder. The description is shared with the file, so it has no path, address, run name or site name. About the data it
reveals only the classes, the value ranges, and the formats and planes of the images.
"""

import contextlib
import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec
import torch
from torch import nn

import degan.settings
from degan import user_code
from degan.data import history, preprocessing
from degan.data.formats import Formats
from degan.data.history import read_summary
from degan.data.preprocessing import Preprocessing
from degan.data.proportions import generated_shape
from degan.data.units import Units
from degan.errors import DataError, SettingsError, UsageError
from degan.migrations import decodings, exports
from degan.models.custom import trial_samples
from degan.models.endings import without_corrections
from degan.models.evaluating import on_original_device, preserve_state
from degan.settings import Experiment
from degan.settings.schema.models import AnyOwn
from degan.storage.runs import class_gain, named_classes
from degan.storage.runs.model_names import Name
from degan.storage.runs.provenance import RunUnit
from degan.training.device.random_generators import seeded
from degan.training.init import class_digest
from degan.utils.index_checks import checked_indices

# The key in a file's metadata.
KEY = class_gain.DESCRIPTION
FORMAT = 1
# The number of trial samples from which a classifier's output type is inferred.
_TRIAL_SAMPLES = 5

Kind = Literal["classifier", "generator", "recommender", "model"]
# A classifier's output type. `sigmoids` is the sigmoid of each logit; `values` means that the type is unknown.
OutputType = Literal["logits", "probabilities", "sigmoids", "values"]
Dimension = Annotated[int, msgspec.Meta(ge=0, le=2**31)]


class Input(msgspec.Struct, frozen=True):
    """One input of an exported model.

    Attributes:
        shape: the shape of one sample, without the batch dimension.
        of_batch: its index among the tensors of a batch; None if the loss computes the input.
    """

    name: str
    dtype: str
    shape: tuple[Dimension, ...]
    of_batch: Annotated[int, msgspec.Meta(ge=0)] | None = 0


class TrainingOrigin(msgspec.Struct, frozen=True):
    """Where the weights come from.

    Attributes:
        model: the name by which the model was selected; None for the newest checkpoint.
        is_alone: whether the model was trained on this worker's data only.
        unseen: the classes of which no worker behind the model has training samples, as far as the run folder shows.
        untrained: the `keep_local` patterns in a study organiser's model, in which these tensors are untrained.
        unit: the unit of `privacy.epsilon`; unset without one, and if the export does not state it.
        has_copies: set if the run has found that this generator copies training images.
    """

    model: Name | None
    worker: int
    step: int
    algorithm: str
    workers: int
    is_alone: bool = False
    unseen: tuple[str, ...] = ()
    untrained: tuple[str, ...] = ()
    unit: RunUnit | msgspec.UnsetType = msgspec.UNSET
    has_copies: bool | msgspec.UnsetType = msgspec.UNSET

    def __str__(self) -> str:
        name = "lone" if self.model == "alone" else self.model
        return f"the {f'{name} ' if name else ''}model of worker {self.worker} after step {self.step:,}"


class Description(msgspec.Struct, frozen=True, kw_only=True):
    """A model without its weights.

    Attributes:
        classes: the number of classes; 1 for a model without classes.
        class_names: in the order of the outputs; empty if the run does not record them.
        classes_digest: without `class_names`, the digest of the names, if a study's sites have reported it; else "".
        sample_shape: as in `degan.data.base.Source`. A file has the shape of a generator's outputs instead, which
            differs for stretched images.
        inputs: empty for a custom model whose call has not been traced.
        scaling: a description of how values are scaled; "" if the run does not record it.
        units: what a generator's outputs stand for; unset for 8-bit images, and if that is unknown.
        latent_distribution: that of a generator's latents in training; unset for other models.
        output_range: the values of black and white in a generator's images; unset for other outputs.
        settings: the part of the experiment that builds the network.
    """

    format: int = FORMAT
    kind: Kind
    classes: Annotated[int, msgspec.Meta(ge=0, le=10**7)]
    class_names: tuple[str, ...]
    classes_digest: str = ""
    sample_shape: tuple[Dimension, ...]
    inputs: tuple[Input, ...] = ()
    outputs: OutputType = "values"
    preprocessing: Preprocessing
    scaling: str = ""
    units: Units | msgspec.UnsetType = msgspec.UNSET
    latent_distribution: Literal["standard_normal"] | msgspec.UnsetType = msgspec.UNSET
    output_range: tuple[float, float] | msgspec.UnsetType = msgspec.UNSET
    training: TrainingOrigin
    settings: dict[str, Any]

    def __post_init__(self) -> None:
        if self.kind == "classifier" and self.class_names and len(self.class_names) != self.classes:
            raise ValueError(f"it has {len(self.class_names)} names for {self.classes} classes")
        if self.preprocessing.aspect and len(self.sample_shape) == 3:
            channels, *sides = self.sample_shape
            msgspec.structs.force_setattr(self, "sample_shape", (channels, min(sides), min(sides)))

    @property
    def stored_shape(self) -> tuple[int, ...]:
        """The `sample_shape` of a file."""
        return generated_shape(self.sample_shape, self.preprocessing.aspect)

    def as_dict(self) -> dict[str, Any]:
        """Convert to plain values, as stored in an export's JSON."""
        return dict(json.loads(msgspec.json.encode(self)), sample_shape=list(self.stored_shape))

    def as_metadata(self) -> dict[str, str]:
        """A file's metadata: the full description, and separate entries for what most programs need."""
        metadata = named_classes.as_metadata(self.class_names)
        if self.classes_digest:
            metadata[class_digest.KEY] = self.classes_digest
        if self.sample_shape:
            metadata["sample_shape"] = json.dumps(self.stored_shape)
            metadata |= {"scaling": self.scaling} if self.scaling else {}
        return metadata | {KEY: json.dumps(self.as_dict())}

    def experiment(self) -> Experiment:
        """Settings for one worker that build the network. Raises SettingsError."""
        return degan.settings.build({"name": "model", **self.settings}, is_start=False)


def history_of(worker_dir: Path) -> history.History | None:
    try:
        return history.load_for_worker(worker_dir)
    except DataError:
        return None


def formats_of_workers(homes: Sequence[Path]) -> Formats | None:
    """The formats of the files that the workers with these folders have read; None if no folder shows them."""
    found = [preprocessing.recorded_formats(history_of(home), read_summary(home)) for home in homes]
    return Formats.union(found) if any(found) else None


def from_metadata(metadata: Mapping[str, str], file: Path) -> Description:
    """The inverse of `Description.as_metadata`. Raises UsageError if the description is missing or damaged."""
    if KEY not in metadata:
        raise no_description_error(file)
    try:
        fields = msgspec.json.decode(metadata[KEY], type=dict[str, Any])
        if fields.get("format") != FORMAT:
            raise UsageError(f"{file} has a description of another version of degan; upgrade, or export it again")
        fields = decodings.upgrade(fields)
        msgspec.convert(fields, Description).experiment()
        return msgspec.convert(exports.upgraded(fields), Description)
    except (msgspec.MsgspecError, RecursionError, SettingsError) as error:
        raise UsageError(f"{file} has a damaged description ({error}); export it again") from None


def no_description_error(file: Path) -> UsageError:
    return UsageError(
        f"{file} does not describe its model: it comes from a checkpoint, an earlier degan or another program; "
        "name the run folder, or a file that `degan export` writes from it"
    )


# --- a classifier's outputs -------------------------------------------------------------------------


def to_probabilities(outputs: torch.Tensor, output_type: OutputType) -> torch.Tensor:
    """Convert outputs to probabilities, float64 (batch, classes); each row sums to 1."""
    outputs = outputs.double()
    if output_type == "probabilities":
        return outputs
    return (outputs.logit(torch.finfo(torch.float32).eps ** 2) if output_type == "sigmoids" else outputs).softmax(dim=1)


def with_output_type(description: Description, network: nn.Module, is_corrected: bool) -> Description:
    """Infer a custom classifier's output type from a forward pass, and return the updated description.

    Args:
        network: the network as trained, with the corrections of `degan.models.endings`.
        is_corrected: whether to describe the outputs with or without these corrections.
    """
    if description.kind != "classifier" or not isinstance(description.experiment().classifier, AnyOwn):
        return description

    def outputs_of(samples: torch.Tensor) -> torch.Tensor:
        with on_original_device(network) as device, torch.no_grad(), seeded(0, device), preserve_state(network):
            with checked_indices(device):
                outputs = user_code.call("classifier", network, samples.to(device))
            return torch.as_tensor(outputs).cpu()

    samples = trial_samples(network, _TRIAL_SAMPLES, description.sample_shape, torch.Generator().manual_seed(0))
    with contextlib.suppress(UsageError):
        if outputs_of(samples).isfinite().all():
            return msgspec.structs.replace(
                description, outputs=_infer_output_type(outputs_of, samples, network, is_corrected)
            )
    # The network may reject random inputs, so fall back to zeros, which it accepted when it was built.
    zeros = torch.zeros_like(samples[:2])
    return msgspec.structs.replace(description, outputs=_infer_output_type(outputs_of, zeros, network, is_corrected))


def _infer_output_type(
    outputs_of: Callable[[torch.Tensor], torch.Tensor], samples: torch.Tensor, network: nn.Module, is_corrected: bool
) -> OutputType:
    outputs = outputs_of(samples)
    is_normalised = bool((outputs >= 0).all() and ((outputs.sum(dim=1) - 1).abs() < 1e-4).all())
    output_type: OutputType = "probabilities" if is_normalised else "logits"
    if is_corrected:
        return output_type
    with without_corrections(network):
        uncorrected = outputs_of(samples)
    if uncorrected.equal(outputs):
        return output_type

    expected = to_probabilities(outputs, output_type)
    candidates: list[OutputType] = ["probabilities", "sigmoids", "logits"]
    errors = {one: float((to_probabilities(uncorrected, one) - expected).abs().max()) for one in candidates}
    best = min(errors, key=errors.__getitem__)
    # Sigmoids that have been rounded to 1 no longer determine their logits.
    return best if errors[best] < 1e-3 else "values"
