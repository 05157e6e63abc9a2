"""Loads a run's models by name (see `degan.storage.runs.model_names`), ready for use."""

import copy
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from degan import models
from degan.data.base import batch_size_for
from degan.errors import DamagedError, UsageError
from degan.features.cellular.mixture_files import Mixture
from degan.features.script.script_model import WEIGHTS_ONLY_HINT, is_from_script
from degan.features.verdict import own_models
from degan.features.verdict import records as verdict
from degan.models import spectral
from degan.models.class_mixture import ClassMixture, trained_classes
from degan.models.conditional import RoundRobin, cyclic_labels_per_batch, run_in_batches
from degan.settings import Experiment
from degan.storage.artifacts import model_file
from degan.storage.artifacts.checkpoints import MANIFEST, Checkpoint, Checkpoints, read
from degan.storage.artifacts.description import Description, TrainingOrigin
from degan.storage.artifacts.learner_state import strip_prefix
from degan.storage.artifacts.rebuilding import load_export, load_settings, load_student, rebuild, run_generator
from degan.storage.artifacts.steps import read_step
from degan.storage.runs import choice, model_names, polled, strays
from degan.storage.runs.folder import DATA, RUINED_KEY, recorded_classes
from degan.storage.runs.lines import read_object
from degan.storage.runs.model_names import Name
from degan.storage.runs.named_classes import CLASS_NAMES
from degan.storage.runs.records import planned_steps
from degan.trained import describing
from degan.training.device import device_memory
from degan.training.optim.names import MIXTURE
from degan.training.tasks.task import has_classes
from degan.user_code import warn

_BATCH_SIZE = 256
_RESTORE_HINT = "use the run's own experiment.yaml and code"


@dataclass
class Saved:
    """One model of a run.

    Attributes:
        worker, step: the worker of the checkpoint, and the last step before it.
        network: the generator's EMA, or the classifier; in evaluation mode, on the CPU.
        sample_shape: the shape of one sample: (C, H, W) or (2,); for ratings, (users, films).
        classes: the network's number of classes; 1 for a generator that is not conditional.
        data_digest, data_summary: identify the training data; None if the checkpoint does not.
        class_names: in label order; empty for a network without classes, or if the run does not record them.
        name: the requested model name; None for the newest checkpoint.
        chosen: for a personal model, the candidate that was selected.
        mixture: the mixture of a cellular run or an ensemble; `network` has the same members.
        origin: the run folder, or the description in an export.
    """

    settings: Experiment
    worker: int
    step: int
    network: torch.nn.Module
    sample_shape: tuple[int, ...]
    classes: int
    data_digest: str | None = None
    data_summary: str | None = None
    class_names: tuple[str, ...] = ()
    name: Name | None = None
    chosen: str = ""
    mixture: Mixture | None = None
    origin: Path | Description = Path()

    @functools.cached_property
    def description(self) -> Description:
        if isinstance(self.origin, Description):
            return self.origin
        settings = self.settings
        worker_dir = self.origin / f"w{self.worker}"
        is_alone = "alone" in (self.name, self.chosen)
        training = TrainingOrigin(
            self.name, self.worker, self.step, settings.mode.algorithm, settings.workers, is_alone
        )
        return describing.from_checkpoint(
            settings, worker_dir, training, self.sample_shape, self.classes, self.class_names
        )

    @property
    def label(self) -> str:
        """Its origin in messages: `worker 0 after step 500`, or `paris after round 20`."""
        is_organisers = isinstance(self.origin, Path) and polled.read(self.origin) is not None
        owner = "the study" if is_organisers else self.settings.name_of(self.worker)
        return f"{owner} after {self.settings.unit} {self.step}"

    @property
    def latent(self) -> int:
        return models.latent_of(self.network, self.settings.gan.latent)

    @classmethod
    def load(cls, run: Path, worker: int | None, model: Name | None = None, step: int | None = None) -> Saved:
        """Read a model of a worker.

        Args:
            run: the run folder, or a file of `degan export` other than ONNX.
            worker: None for the lowest-numbered worker with the newest model or, for a mixture, the best cell.
            model: None for the newest intact checkpoint.
            step: in place of `model`, the step of a checkpoint or a snapshot.

        Raises:
            UsageError: no run folder, or the model is not in it; the message says how to get it.
        """
        if is_from_script(run):
            raise UsageError(f"{run} was trained by a script: {WEIGHTS_ONLY_HINT}")
        if model_file.is_model_file(run):
            check_no_model_options(run, worker, model, step)
            return cls._from_export(run)
        settings = load_settings(run)
        if worker is None:
            strays.check_one_run(run)
        if step is not None:
            number, checkpoint = read_step(run, worker, step)
            if RUINED_KEY in checkpoint.values:
                warn(f"the training of worker {number} had diverged by step {step}")
            return replace(cls._build(settings.at_site(number), number, checkpoint), origin=run)

        stored = cls.stored_name(run, model)
        if stored == "mixture":
            return replace(cls._from_mixture(run, Mixture.load(run, worker)), name=model, origin=run)

        workers = range(settings.max_places) if worker is None else (worker,)
        worker_dirs = {number: run / f"w{number}" for number in workers}
        if stored in model_names.PER_WORKER and worker is None:
            _check_one_owner(
                run, stored, [number for number, worker_dir in worker_dirs.items() if (worker_dir / stored).is_dir()]
            )
        in_order = sorted(worker_dirs.items(), key=lambda one: -_progress(one[1], settings))
        if stored == "best" and settings.evaluates_once:
            # The evaluator may have changed, and only the earlier one may have the best model.
            in_order.sort(key=lambda one: Checkpoints(one[1] / "checkpoints", keep=1).best_loss())
        for number, worker_dir in in_order:
            if (saved := cls._load_stored(settings.at_site(number), number, worker_dir, stored)) is not None:
                return replace(saved, name=model, origin=run)
        for number, worker_dir in in_order if stored == "best" and settings.run.keep_best else ():
            checkpoints = Checkpoints(worker_dir / "checkpoints", keep=1)
            if (stand_in := checkpoints.stand_in_step()) is not None:
                warn(f"the best {settings.unit} could not be saved; {settings.unit} {stand_in} is the best that was")
                saved = cls._build(settings.at_site(number), number, checkpoints.load(stand_in))
                return replace(saved, name=model, origin=run)
        raise _missing_model_error(run, settings, worker, stored)

    @staticmethod
    def stored_name(run: Path, model: Name | None) -> Name | None:
        """Like `model_names.resolve`, for a run folder. The organiser's checkpoint is the joint model of any mode."""
        if model is None:
            return None
        settings = load_settings(run)
        stored = model_names.resolve(settings, model)
        is_checkpoint = polled.read(run) is not None or settings.mode.mixes_generators
        return None if stored in ("mixture", "student") and is_checkpoint else stored

    @classmethod
    def _from_export(cls, file: Path) -> Saved:
        described, network = load_export(file)
        training = described.training
        return cls(
            described.experiment(),
            training.worker,
            training.step,
            network,
            described.sample_shape,
            described.classes,
            class_names=described.class_names,
            name=training.model,
            origin=described,
        )

    @classmethod
    def _load_stored(cls, settings: Experiment, worker: int, worker_dir: Path, name: Name | None) -> Saved | None:
        if name is not None and name in model_names.PER_WORKER:
            checkpoints = Checkpoints(worker_dir / name, keep=1)
            checkpoint = checkpoints.load(checkpoints.steps()[-1]) if checkpoints.steps() else None
            if checkpoint is None or not own_models.is_current(worker_dir, checkpoint):
                return None
            return replace(
                cls._build(settings, worker, checkpoint), chosen=str(checkpoint.values.get(own_models.CHOSEN_KEY, ""))
            )

        saved = cls._load_checkpoint(settings, worker, Checkpoints(worker_dir / "checkpoints", keep=1), name == "best")
        if saved is None or name != "student":
            return saved
        student = load_student(settings, worker_dir, saved.sample_shape, saved.classes)
        return None if student is None else replace(saved, network=student)

    @classmethod
    def _from_mixture(cls, run: Path, mixture: Mixture) -> Saved:
        settings = mixture.settings
        first = mixture.networks[0]
        worker_dir = run if mixture.cell is None else run / f"w{mixture.cell}"
        classes = getattr(first, "classes", 0) if settings.conditional else 0
        latent = models.latent_of(first, settings.gan.latent)
        return cls(
            settings,
            worker=mixture.cell or 0,
            step=max(generation for *_, generation in mixture.origins),
            network=ClassMixture(mixture.networks, mixture.weights, latent, classes).eval(),
            sample_shape=mixture.sample_shape,
            classes=classes or 1,
            data_digest=read_object(worker_dir / DATA).get("digest"),
            class_names=recorded_classes(run, worker_dir, classes),
            mixture=mixture,
        )

    @classmethod
    def _load_checkpoint(cls, settings: Experiment, worker: int, checkpoints: Checkpoints, best: bool) -> Saved | None:
        """The newest intact checkpoint of a worker, or the best one; None if there is none.

        Raises:
            DamagedError: all are damaged.
            UsageError: it has the weights of a training that diverged.
        """
        steps = checkpoints.steps()
        last_error = None
        for step in filter(None, [checkpoints.best_step()]) if best else reversed(steps):
            try:
                checkpoint = read(checkpoints.path(step))
            except DamagedError as error:
                last_error = error
                continue
            if RUINED_KEY in checkpoint.values:
                raise UsageError(
                    f"the training of worker {worker} had diverged by step {step}; choose a model by --step, among "
                    f"{', '.join(map(str, steps))}"
                )
            return cls._build(settings, worker, checkpoint)
        if last_error is None:
            return None
        if checkpoints.steps() != steps:
            # The worker has written a new checkpoint in the meantime, and removed this one.
            return cls._load_checkpoint(settings, worker, checkpoints, best)
        raise last_error

    @classmethod
    def _build(cls, settings: Experiment, worker: int, checkpoint: Checkpoint) -> Saved:
        values = checkpoint.values
        try:
            shape = tuple(int(n) for n in values["sample_shape"])
            classes = int(values["classes"]) if settings.classifier or settings.conditional else 1
        except (KeyError, TypeError, ValueError) as error:
            raise UsageError(
                f"the checkpoint does not fit the settings: {error!r} in its values; {_RESTORE_HINT}"
            ) from None

        mixture_tensors = strip_prefix(f"{MIXTURE}.", checkpoint.model)
        tensors = checkpoint if settings.classifier else mixture_tensors or strip_prefix("ema.", checkpoint.model)
        try:
            network = rebuild(settings, shape, classes, tensors, bool(mixture_tensors))
        except ValueError as error:
            raise UsageError(f"the checkpoint does not fit the settings: {error}; {_RESTORE_HINT}") from None
        return cls(
            settings,
            worker,
            checkpoint.step,
            network,
            shape,
            classes,
            data_digest=values.get("data_digest"),
            data_summary=values.get("data_summary"),
            class_names=tuple(values.get(CLASS_NAMES, ())),
        )

    @classmethod
    @torch.no_grad()
    def mean(cls, workers: Sequence[Saved]) -> tuple[Saved, float]:
        """Average the workers' weights, and measure how far the workers are from the average.

        Returns:
            The mean, labelled as the first worker; and the RMS of the workers' distances from it, over all parameters
            and running statistics.

        Raises:
            UsageError: the checkpoints are of different steps.
        """
        steps = sorted({saved.step for saved in workers})
        if len(steps) > 1:
            raise UsageError(
                f"the newest checkpoints are of the steps {', '.join(map(str, steps))}; a mean needs one step, so "
                "resume the run to its end"
            )
        states = [saved.network.state_dict() for saved in workers]
        # Integer tensors cannot be averaged, and non-finite values have no distance.
        weights = [name for name, first in states[0].items() if first.is_floating_point() and first.isfinite().all()]
        mean = states[0] | {
            name: torch.stack([state[name] for state in states]).mean(0, dtype=torch.float64).to(states[0][name].dtype)
            for name in weights
        }
        squares = sum(float((state[name].double() - mean[name]).square().sum()) for state in states for name in weights)
        network = copy.deepcopy(workers[0].network)
        network.load_state_dict(mean)
        spectral.refit_loaded(network)
        return replace(workers[0], network=network), math.sqrt(squares / len(states))

    @device_memory.explain_oom("loading the model", "add --device cpu")
    def move_to(self, device: torch.device) -> None:
        """Move the networks to this device; samples are still returned on the CPU."""
        for network in (self.network, *(self.mixture.networks if self.mixture else ())):
            network.to(device)

    def check_data(self, settings: Experiment, sample_shape: tuple[int, ...], classes: int) -> None:
        """Refuse data whose sample shape or number of classes differs from the network's.

        Args:
            settings: the data's settings, which may differ from the run's.

        Raises:
            UsageError: they differ; the message gives both values.
        """
        network = f"the network of {self.label}"
        is_generator = self.settings.classifier is None
        if is_generator != (settings.classifier is None):
            kind = "generator" if is_generator else "classifier"
            raise UsageError(f"{network} is a {kind}, and the settings have none; leave out --set model and classifier")
        fix = "give the data that the run was trained on (--set data.root=...)"
        data = f"data.name={settings.data.name} has"
        if self.sample_shape != sample_shape:
            model_shape, data_shape = _describe_shape(self.sample_shape), _describe_shape(sample_shape)
            raise UsageError(f"{network} is for {model_shape}, and {data} {data_shape}; {fix}")
        if has_classes(settings, sample_shape) and not is_generator and self.classes != classes:
            raise UsageError(f"{network} has {self.classes} classes, and {data} {classes}; {fix}")

    @torch.no_grad()
    def sample(self, count: int, random: torch.Generator) -> torch.Tensor:
        """Generate samples, float32 (count, *sample_shape) in [-1, 1] on the network's device; `count` >= 1.

        Raises:
            UsageError: the network is a classifier.
        """
        return torch.cat([self.generate(latents) for latents in self.latents(count, random)])

    def latents(self, count: int, random: torch.Generator) -> Iterator[torch.Tensor]:
        """Yield `count` latents in chunks of at most 256, with the same values as a single draw.

        `torch.randn` fills groups of 16 values, and uses another algorithm for fewer. So a remainder below 16 is drawn
        together with the preceding chunk.

        Raises:
            UsageError: the network is a classifier.
        """
        if self.settings.model is None:
            raise UsageError(
                f"worker {self.worker} has trained a classifier, which generates nothing; use degan predict"
            )
        while count:
            drawn = count if count < _BATCH_SIZE + 16 else _BATCH_SIZE
            yield from torch.randn(drawn, self.latent, generator=random).split(_BATCH_SIZE)
            count -= drawn

    @property
    def is_as_recorded(self) -> bool:
        """Whether the metrics that the run has recorded at this step describe these weights."""
        is_trained = not self.settings.mode.traits.distils and not self.description.training.untrained
        return self.name in (None, "joint", "best") and self.mixture is None and is_trained

    @property
    def drawn_classes(self) -> list[int]:
        """The classes that the generator has learnt."""
        return trained_classes(self.network, self.classes)

    @torch.no_grad()
    def generate(self, latents: torch.Tensor, labels: torch.Tensor | None = None) -> torch.Tensor:
        """Generate samples from latents (n, latent) and, if conditional, labels (n,); None cycles the classes."""
        if labels is None and self.settings.conditional:
            labels = cyclic_labels_per_batch(_BATCH_SIZE, len(latents), self.drawn_classes)
        return run_in_batches(
            functools.partial(run_generator, self.network),
            latents,
            labels,
            self.settings.run.evaluate_batch_size or batch_size_for(_BATCH_SIZE, self.sample_shape),
        )

    @torch.no_grad()
    def measure[Metrics](
        self, evaluate: Callable[[Callable[[Any], torch.Tensor]], Metrics], random: torch.Generator
    ) -> Metrics:
        """Evaluate the network, like `degan.training.learner.protocol.SteppedLearner.measure`.

        Args:
            random: the RNG for a generator's latents.
        """
        if self.settings.model is None:
            return evaluate(self.network)
        drawn = self.drawn_classes if self.settings.conditional else []
        return evaluate(RoundRobin(lambda count: self.sample(count, random), drawn))


def _progress(home: Path, settings: Experiment) -> int:
    """A worker's newest step, if that has the final model or one that all share; a lost worker's is older.

    Otherwise 0, or -1 if its training has diverged.
    """
    checkpoints = Checkpoints(home / "checkpoints", keep=1)
    step = max(checkpoints.steps(), default=0)
    values = read_object(checkpoints.path(step) / MANIFEST).get("values", {})
    if RUINED_KEY in values:
        return -1
    return step if "history" in values or step >= (planned_steps([values]) or settings.run.steps) else 0


def check_no_model_options(file: Path, worker: int | None, model: Name | None, step: int | None = None) -> None:
    """Refuse `--worker`, `--model` and `--step` for an export, which holds one model. Raises UsageError."""
    if step is not None:
        raise UsageError(f"{file} holds one model; leave out --step, or name the run folder")
    if worker is not None or model is not None:
        raise UsageError(f"{file} holds one model; leave out --worker and --model, or name the run folder")


def _check_one_owner(run: Path, name: str, owners: Sequence[int]) -> None:
    if len(owners) > 1:
        raise UsageError(
            f"{run} has a model {name} for each of {len(owners)} workers; choose one by --worker {owners[0]} and so on"
        )


def _missing_model_error(run: Path, settings: Experiment, worker: int | None, name: Name | None) -> UsageError:
    owner = "any worker" if worker is None else settings.name_of(worker)
    if name == "best":
        return UsageError(f"{run} has no best checkpoint of {owner}: {_why_no_best(run, settings, worker)}")
    if name == "student":
        return UsageError(f"{run} has no student of {owner}; see mode.students, or run degan distill {run}")
    if name is None:
        return UsageError(f"{run} has no checkpoint of {owner} yet; is the run still starting?")
    return UsageError(f"{run} has no model {name} of {owner}: {_why_no_local_model(run, settings, worker, name)}")


def _why_no_local_model(run: Path, settings: Experiment, worker: int | None, name: Name) -> str:
    if polled.read(run) is not None:
        return "only its site has it; use --model joint"
    if settings.model is not None:
        return "a GAN has none; train one with mode.name: local"
    record = verdict.read(run / f"w{worker or 0}")
    if record is not None and record.why_not and record.batches is None and settings.run.personal:
        return record.why_not
    was_made = record is not None and record.personal is not None
    if settings.is_script:
        setting = "run.personal" if name == "personal" else "run.baseline"
        return f"each worker saves it locally at the end of a new or resumed run with {setting}: true"
    if was_made and not any(run.glob(f"w*/{name}")):
        return f"it stays on the worker's host; use it there, or make it again by degan evaluate {run} --baseline"
    command = f"degan evaluate {run} --baseline" + (" --set run.personal=true" if name == "personal" else "")
    if any(run.glob(f"w{'[0-9]*' if worker is None else worker}/{name}/[0-9]*")):
        return f"the run has trained on since it was made; {command} makes it again"
    return f"{command} makes it"


def _why_no_best(run: Path, settings: Experiment, worker: int | None) -> str:
    if not settings.run.evaluate_every:
        return "nothing was evaluated; see run.evaluate_every"
    if not settings.run.keep_best:
        return "run.keep_best is off"
    worker_dirs = run.glob("w[0-9]*") if worker is None else [run / f"w{worker}"]
    if record := next((one for one in map(choice.read, worker_dirs) if one and one.choice.best), None):
        best = f"the best {settings.unit}, {record.choice.best}"
        return f"the worker was absent at {best}; repeat its command to get that model from the others"
    if polled.read(run) is not None:
        return "no site has reported a best round, which needs validation data; set data.validation: 0.1 in the study"
    return "no checkpoint has a metric; evaluate where checkpoints are saved, or hold out data by data.validation"


def _describe_shape(shape: tuple[int, ...]) -> str:
    """(3, 32, 32) as "images of 3 channels and 32 x 32 pixels"."""
    if not shape:
        return "the batches of a custom dataset"
    if len(shape) == 1:
        return f"points of {shape[0]} values"
    if len(shape) == 2:
        return f"ratings of {shape[1]:,} films by {shape[0]:,} users"
    return f"images of {shape[0]} channel{'s' if shape[0] > 1 else ''} and {shape[1]} x {shape[2]} pixels"
