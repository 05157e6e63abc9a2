"""Loads the result of a run that a user's script trained: named tensors. Only the script defines the networks."""

import contextlib
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from safetensors import SafetensorError, safe_open
from safetensors.torch import load_file, save
from torch import nn

from degan.errors import DamagedError, UsageError
from degan.features.script.averages import EMA, as_network, by_name
from degan.features.script.learner import copy_into
from degan.features.script.tensors import Shadow, Tensors, is_copy, local_names, networks_of, tensors_of
from degan.features.verdict import own_models
from degan.outgoing.site_files import SHARED_ONLY_KEY
from degan.settings import Experiment
from degan.settings.loading import FILE
from degan.storage.artifacts.checkpoints import FROZEN_DIGEST_KEY, FROZEN_FILE, Checkpoint, Checkpoints
from degan.storage.artifacts.rebuilding import load_settings
from degan.storage.artifacts.steps import read_step
from degan.storage.runs import model_names, provenance
from degan.storage.runs.model_names import Name
from degan.training.learner.frozen import digest_of
from degan.training.optim.names import CLASSIFIER
from degan.utils.atomic import write_atomically

log = logging.getLogger(__name__)

# The key of `ScriptOrigin` in an export's metadata.
KEY = "degan_script"
WEIGHTS_ONLY_HINT = (
    "its networks and its data are in your script, so degan has only the weights; use degan export RUN --out "
    "model.safetensors, or degan.load(RUN, model)"
)


class ScriptOrigin(msgspec.Struct, frozen=True):
    """Where the tensors come from, and which ones they lack.

    Attributes:
        model: the name by which they were chosen; None for the newest checkpoint.
        is_single: whether they belong to a single network rather than a dict of networks.
        frozen: the digest of the frozen parameters, if these are missing; else "".
        is_shared_only: whether this is the organiser's copy, which has only the tensors that the sites sent.
        keep_local: the run's `keep_local` patterns.
    """

    worker: int
    step: int
    model: str | None
    is_single: bool
    frozen: str = ""
    is_shared_only: bool = False
    keep_local: tuple[str, ...] = ()


def is_from_script(path: Path) -> bool:
    if (path / FILE).is_file():
        return load_settings(path).is_script
    with contextlib.suppress(OSError, SafetensorError), safe_open(path, "pt") as file:
        return KEY in (file.metadata() or {})
    return False


class ScriptModel(NamedTuple):
    """One model of a script's run; the tensors are named NETWORK.TENSOR."""

    tensors: Tensors
    origin: ScriptOrigin

    @classmethod
    def load(
        cls, path: Path, worker: int | None = None, model: Name | None = None, step: int | None = None
    ) -> ScriptModel:
        """Read a model of a run, or an export. Raises UsageError if it is not there."""
        if not path.is_dir():
            if (worker, model, step) != (None, None, None):
                raise UsageError(f"{path} has one model; choose a worker, a model or a step when you export it")
            return cls._from_file(path)

        settings = load_settings(path)
        if step is not None:
            return cls._from_checkpoint(path, settings, None, *read_step(path, worker, step))
        if model not in (None, "joint", *model_names.PER_WORKER):
            raise UsageError(
                f"{path}: a script's run has no model {model}; it has joint, and may have personal and alone"
            )
        local_model = model if model in model_names.PER_WORKER else None
        numbers = range(settings.max_workers) if worker is None else [worker]
        candidates = [
            number for number in numbers if Checkpoints(path / f"w{number}" / (local_model or "checkpoints"), 1).steps()
        ]
        if not candidates:
            owner = "any worker" if worker is None else settings.name_of(worker)
            fix = (
                f"train with run.{'personal' if local_model == 'personal' else 'baseline'}: true"
                if local_model
                else "train it first"
            )
            raise UsageError(
                f"{path} has no {f'model {local_model}' if local_model else 'checkpoint'} of {owner}; {fix}"
            )
        if local_model and len(candidates) > 1:
            raise UsageError(
                f"{path} has a model {local_model} for each worker; choose one by --worker {candidates[0]} and so on"
            )

        # A worker that has left early has an older model than the others.
        number = max(candidates, key=lambda one: (Checkpoints(path / f"w{one}" / "checkpoints", 1).steps()[-1:], -one))
        worker_dir = path / f"w{number}"
        checkpoint = _load_newest(Checkpoints(worker_dir / (local_model or "checkpoints"), 1))
        if local_model and not own_models.is_current(worker_dir, checkpoint):
            raise UsageError(f"{path} has trained on since its model {local_model} was made; resume it to the end")
        return cls._from_checkpoint(path, settings, model, number, checkpoint)

    @classmethod
    def _from_checkpoint(
        cls, run: Path, settings: Experiment, model: Name | None, number: int, checkpoint: Checkpoint
    ) -> ScriptModel:
        digest = checkpoint.values.get(FROZEN_DIGEST_KEY) or ""
        frozen = _load_frozen(run / f"w{number}" / FROZEN_FILE.format(digest), digest)
        tensors = {name: one for name, one in checkpoint.model.items() if not is_copy(name)} | frozen
        origin = ScriptOrigin(
            worker=number,
            step=checkpoint.step,
            model=model,
            is_single=all(name.startswith(f"{CLASSIFIER}.") for name in tensors),
            frozen="" if frozen else digest,
            is_shared_only=provenance.WEIGHTS_KEY in checkpoint.values or SHARED_ONLY_KEY in checkpoint.values,
            keep_local=settings.keep_local,
        )
        return cls(tensors, origin)

    @classmethod
    def _from_file(cls, path: Path) -> ScriptModel:
        try:
            with safe_open(path, "pt") as file:
                origin = msgspec.json.decode(file.metadata()[KEY], type=ScriptOrigin)
            prefix = f"{CLASSIFIER}." if origin.is_single else ""
            return cls({prefix + name: one for name, one in load_file(path).items()}, origin)
        except (OSError, SafetensorError, KeyError, TypeError, msgspec.DecodeError) as error:
            raise UsageError(f"{path} is not an export of a script's run: {error}; export the run again") from None

    @property
    def lacks(self) -> str:
        """A description of the missing tensors; "" if none are missing."""
        origin = self.origin
        frozen = ["the frozen parameters"] if origin.frozen else []
        return " and ".join(frozen + ([f"{', '.join(origin.keep_local)} (keep_local)"] if self._lacks_local else []))

    @property
    def _lacks_local(self) -> bool:
        return self.origin.is_shared_only and bool(self.origin.keep_local)

    @property
    def network_names(self) -> list[str]:
        return list(dict.fromkeys(name.partition(".")[0] for name in self.tensors))

    def only(self, network: str) -> ScriptModel:
        """One of the networks, as a single one. Raises UsageError: it is not there, or not complete."""
        if network not in self.network_names:
            raise UsageError(f"--network {network}: the run has the networks {', '.join(self.network_names)}")
        if self.lacks:
            raise UsageError(f"--network {network}: this copy of the run lacks {self.lacks}; export all its networks")
        parts = (name.partition(".") for name in self.tensors)
        tensors = {
            f"{CLASSIFIER}.{rest}": self.tensors[f"{first}.{rest}"] for first, _, rest in parts if first == network
        }
        return ScriptModel(tensors, msgspec.structs.replace(self.origin, is_single=True))

    def export(self, out: Path) -> None:
        """Write the tensors by the names of the model's `state_dict`, or of a `ModuleDict` of the networks.

        Raises:
            UsageError: the suffix is not `.safetensors`.
            OSError: the file cannot be written.
        """
        if out.suffix != ".safetensors":
            raise UsageError(f"--out {out}: a {out.suffix} file needs the networks of the run; {WEIGHTS_ONLY_HINT}")
        prefix = f"{CLASSIFIER}." if self.origin.is_single else ""
        tensors = {name.removeprefix(prefix): one for name, one in self.tensors.items()}
        out.parent.mkdir(parents=True, exist_ok=True)
        write_atomically(out, save(tensors, {"format": "pt", KEY: msgspec.json.encode(self.origin).decode()}))

    def into(self, model: nn.Module | Mapping[str, nn.Module] | None, ema: Any = None) -> None:
        """Load these values into the user's networks, in place; a dict may hold a subset of the networks.

        Args:
            ema: as for `degan.rounds`, or a plain network that receives the EMA; `model` may then be None.

        Raises:
            UsageError: the networks' layers or frozen parameters differ; the networks are left unchanged.
        """
        given = {} if model is None and ema is not None else dict(networks_of(model))
        averages = {name: as_network(one, given) for name, one in by_name(ema).items()}
        inside = {id(module) for network in given.values() for module in network.modules()}
        networks = given | {name: one for name, one in averages.items() if id(one) not in inside}
        origin = self.origin
        network_names = self.network_names
        if unknown := networks.keys() - given.keys() - set(network_names):
            raise UsageError(f"ema: the run has no network {min(unknown)!r}; it has {', '.join(network_names)}")
        if not origin.is_single and CLASSIFIER in networks and CLASSIFIER not in network_names:
            raise UsageError(
                f"the run has the networks {', '.join(network_names)}; give a dict, "
                f"as {{{network_names[0]!r}: network}}"
            )

        tensors = tensors_of(networks)
        saved = {name: one for name, one in self.tensors.items() if name.partition(".")[0] in networks}
        local = self._local_names(networks) if self._lacks_local else set()
        shadows = {
            name for network, one in networks.items() if isinstance(one, Shadow) for name in one.replaced(network)
        }
        absent = {name: one for name, one in tensors.items() if name not in saved and name not in local}
        is_parameter = {name: isinstance(one, nn.Parameter) or name in shadows for name, one in absent.items()}
        frozen = {name: one for name, one in absent.items() if is_parameter[name] and origin.frozen}
        if origin.frozen and digest_of(frozen) != origin.frozen:
            raise UsageError(
                "the run was trained on other frozen parameters than your model has, or on other layers; build the "
                "model as the script does, with the same pretrained weights"
                + (
                    f", and give all its networks ({', '.join(network_names)})"
                    if len(networks) < len(network_names)
                    else ""
                )
            )

        # The organiser lacks the buffers that sites never send, such as integer buffers.
        buffers = [name for name in absent if not is_parameter[name] and origin.is_shared_only]
        copy_into(tensors, saved, optional=[*frozen, *local, *buffers])
        if local:
            log.warning("%s stayed at the sites (keep_local), and is not loaded", ", ".join(origin.keep_local))

    def _local_names(self, networks: Mapping[str, nn.Module]) -> set[str]:
        """The tensors that `keep_local` names, and the tensors of the same names that an EMA lacks."""
        local = local_names(networks, self.origin.keep_local, is_strict=False)
        paths = {name.partition(".")[2] for name in local}
        if EMA in networks and CLASSIFIER not in networks:
            as_model = local_names({CLASSIFIER: networks[EMA]}, self.origin.keep_local, is_strict=False)
            paths |= {name.partition(".")[2] for name in as_model}
        absent = tensors_of(networks).keys() - self.tensors.keys()
        return local | {name for name in absent if name.partition(".")[2] in paths}


def _load_newest(checkpoints: Checkpoints) -> Checkpoint:
    """The newest intact checkpoint. Raises DamagedError if there is none."""
    oldest, *others = checkpoints.steps()
    for step in reversed(others):
        with contextlib.suppress(DamagedError):
            return checkpoints.load(step)
    return checkpoints.load(oldest)


def _load_frozen(path: Path, digest: str) -> Tensors:
    """The frozen parameters in a worker's folder; empty if they are missing or damaged."""
    with contextlib.suppress(OSError, SafetensorError):
        if digest and digest_of(tensors := load_file(path)) == digest:
            return tensors
    return {}
