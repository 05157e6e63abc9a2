"""The API for scripts and notebooks: train your own networks on your own data, and use the trained models.

    import degan

    run = degan.train({"peers": 3, "run": {"steps": 2000}}, generator=G, discriminator=D, data=images)
    samples = run.network()(torch.randn(64, 64))

The first argument gives the settings: an experiment file, the name of a built-in experiment, or a dict. The workers are
processes on this machine, or threads of this process. To use several hosts, run the same script on each with a
different `worker`, and list every worker's Redis in `peers`.

A "part" here is a piece of user code, such as a network, a loss or a dataset; see `degan.user_code`.
"""

import contextlib
import itertools
import json
import logging
import sys
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from numbers import Integral
from pathlib import Path
from types import MappingProxyType
from typing import Any

import degan.settings
from degan import user_code
from degan.errors import RunError, UsageError
from degan.parsing.hook_names import GAN_LOSSES, TASK
from degan.parsing.unused_names import GAN_HINT
from degan.settings.algorithms import CustomSettings, class_settings, overridden_defaults, plain
from degan.settings.classifier_defaults import without_gan_betas
from degan.settings.code_option import gan_losses_problem, is_paired, is_task
from degan.settings.loading import FILE, read_blocks, resuming, unfitted
from degan.settings.schema.data import FILE_SETTINGS
from degan.settings.schema.models import AnyOwn
from degan.storage.runs import events, model_names
from degan.storage.runs.folder import METRICS, read_run
from degan.storage.runs.lines import read_lines
from degan.trained.inversion.options import ITERATIONS, ProjectOptions
from degan.user_code import SyncPoint
from degan.utils import backend_flags
from degan.utils.command_names import options_as_arguments
from degan.utils.logs import LOG
from degan.utils.paths import run_folder
from degan.utils.seeds import spawn_seed
from degan.worker import in_process
from degan.worker.in_process import log_tails

__all__ = ["Run", "RunError", "SyncPoint", "UsageError", "join", "load", "train"]

log = logging.getLogger(__name__)

NETWORKS = "generator", "discriminator", "classifier", "model"
# The settings of the block `data` that locate and describe a dataset.
DATASET_KEYS = (
    *("root", "download", "classes", "channels", "size", "window", "plane", "extra_images", "label_map"),
    *("per_site", "fit", "aspect"),
    *FILE_SETTINGS,
)
# Above this size, copying the frozen parameters would dominate a run's peak memory.
LARGE_BASE_BYTES = 50 * 10**6
# By run folder, the custom networks with which this process has trained or loaded it.
_NETWORKS_BY_RUN: dict[Path, Mapping[str, Any]] = {}
# By run folder, the user's functions that prediction needs; None for a function that was not given.
_FUNCTIONS_BY_RUN: dict[Path, Mapping[str, Any]] = {}
# By run, the custom networks as modules, built when it ends. They may be large, so they are freed with the `Run`.
_BUILT: weakref.WeakKeyDictionary[Run, Mapping[str, Any]] = weakref.WeakKeyDictionary()


@dataclass(frozen=True)
class Run:
    """A handle to a run's output folder. `train` and `join` return one; `Run(Path("runs/NAME"))` opens an earlier run.

    Attributes:
        folder: the run folder.
    """

    folder: Path

    def network(
        self, worker: int | None = None, best: bool = False, model: str | None = None, *, step: int | None = None
    ) -> Any:
        """Load the trained generator (its EMA) or classifier as a `torch.nn.Module`; see `load`.

        Args:
            worker: the worker whose model to use; None for the first that has one.
            best: load the best checkpoint instead of the newest.
            model: which of the run's models to use, as `name` in `load`; None for the newest checkpoint.
            step: the step of an earlier model, as in `load`.

        Returns:
            The network, on the CPU and in evaluation mode.

        Raises:
            UsageError: the run has no such model, or a script trained it; then pass your network to `load`.
        """
        return load(self.folder, worker, best, model, step=step)

    def predict(
        self,
        inputs: Any,
        out: str | Path | None = None,
        *,
        worker: int | None = None,
        model: str | None = None,
        device: str | None = None,
        window: Sequence[float] | None = None,
        as_samples: bool = False,
        code: str | Path | None = None,
    ) -> Any:
        """Apply the model to new data, like `degan predict`. `folder` may also be a file from `degan export`.

        Args:
            inputs: a file or a folder, or a list of them; or an array, or a dict of arrays as in an .npz file.
            out: a .csv or .npz file to write.
            worker: the worker whose model to use; None for the first that has one.
            model: which of the run's models to use, as `name` in `load`; None for the newest checkpoint.
            device: such as `cpu`, `cuda:1` or `auto`; None for the run's device if this host has it, else `auto`.
            window: the values of black and white in data of more than 8 bits; None for those of the training.
            as_samples: whether `inputs` hold samples as your `dataset` returns them, so that degan does not call it.
            code: the file with the custom code; needed if this process has not trained or loaded the run.

        Returns:
            An object whose `files` name the samples. For a classifier, `predictions` has each sample's class, and
                `probabilities` a column for each of `classes`. For other models, `outputs` has the arrays by name,
                unless they were written to `out`. `failed` says why a file or a sample has no prediction.

        Raises:
            UsageError: the model cannot be used, or no sample can be read.
        """
        from degan.trained.prediction.run import Request, as_inputs, predict

        folder, out_path = Path(self.folder), None if out is None else Path(out)
        name = model_names.from_arguments(model)
        request = Request(folder, as_inputs(inputs), out_path, worker, name, device, window, as_samples)
        user_code.use(None if code is None else str(code))
        parts = {} if code else {**_networks_of(folder), **_FUNCTIONS_BY_RUN.get(folder.resolve(), {})}
        with user_code.using(parts):
            result = predict(request, keeps_answers=True)
        for line in [*result.notes, *(f"no prediction for {name}: {why}" for name, why in result.failed.items())]:
            log.warning("%s", line)
        return result

    def generate(
        self,
        count: int | None = None,
        *,
        seed: int = 0,
        seeds: str | int | Iterable[int] | None = None,
        latents: Any = None,
        label: int | str | None = None,
        truncation: float = 1.0,
        interpolate: int | None = None,
        time_lapse: bool = False,
        fps: float | None = None,
        no_bars: bool = False,
        as_8_bits: bool = False,
        keep_copies: bool = False,
        out: str | Path | None = None,
        worker: int | None = None,
        model: str | None = None,
        step: int | None = None,
        device: str | None = None,
        code: str | Path | None = None,
    ) -> dict[str, Any]:
        """Draw samples, like `degan generate`. `folder` may also be a file from `degan export`.

        Args:
            count: the number of samples, by default 64. With `interpolate`, the number of paths, by default 8.
            seed: the seed of the whole draw.
            seeds: in place of `count` and `seed`, one sample for each seed, such as `[1, 5]` or `"1,5,9-12"`.
            latents: in place of seeds, an `.npz` file with latents, a result of this method, or an array (N, latent).
            label: only this class, by its index or its name.
            truncation: the factor of the latents; below 1 the samples are more typical, and vary less.
            interpolate: the number of samples on each path from one sample to another of its class. With `seeds`
                or `latents`, the paths form one loop through these.
            time_lapse: draw the same latents at each stored step; the result has the `steps`.
            fps: the frames a second of an animation in `out`.
            no_bars: cut off the black bars of padded data. Only the files of a folder get shapes of their own.
            as_8_bits: return uint8, also if the training images have more bits.
            keep_copies: skip the check that replaces or leaves out copies of training images.
            out: also write the samples to this file or folder, like `--out`.
            worker: the worker whose model to use; None for the first that has one.
            model: which of the run's models to use, as `name` in `load`; None for the newest checkpoint.
            step: the step of an earlier model, as in `load`.
            device: such as `cpu`, `cuda:1` or `auto`; None for the run's device if this host has it, else `auto`.
            code: as in `predict`.

        Returns:
            Arrays by name, as in `--out FILE.npz`. These are `images` or `points`, `latents` and, where they
                apply, `labels`, `class_names`, `seeds`, `window` and what else `latents=` needs to repeat the samples.

        Raises:
            UsageError: the run has no generator, an argument is out of range, or copies cannot be removed.
            OSError: `out` cannot be written.
        """
        from degan.storage.artifacts.samples import as_arrays
        from degan.trained.synthetic.drawing import StoredGenerator
        from degan.trained.synthetic.options import PYTHON, DrawOptions, parse_seeds
        from degan.trained.synthetic.output import SampleRequest, draw, without_bars, write
        from degan.trained.synthetic.time_lapse import over_steps
        from degan.trained.synthetic.withholding import without_copies

        folder = Path(self.folder)
        options = DrawOptions(
            count, seed, truncation, interpolate, as_8_bits, parse_seeds(seeds, PYTHON), latents, PYTHON
        )._replace(time_lapse=time_lapse, fps=fps, no_bars=no_bars)
        options.check()
        kind = options.output_kind(None if out is None else str(out))
        user_code.use(None if code is None else str(code))
        networks = {} if code else _networks_of(folder)
        with user_code.using(networks):
            sampler = StoredGenerator.load(folder, worker, model_names.from_arguments(model, step=step), device, step)
        sampler = sampler.with_options(options)
        only = None if label is None else sampler.label_of(str(label), log.warning, "label=")
        stream = draw(sampler, options, only)
        if time_lapse:
            with user_code.using(networks):
                stream = over_steps(sampler, stream, folder, worker, options)
        if no_bars:
            stream = without_bars(sampler, stream, options, kind)
        if not keep_copies:
            stream = without_copies(sampler, stream, options, only, None, log.warning)
        if out is None:
            if sampler.units_caveat:
                log.warning("%s", sampler.units_caveat)
            return as_arrays(stream)

        written, returned = itertools.tee(stream.batches)
        request = SampleRequest(folder, Path(out), kind, int(seed), sampler.drawn if only is None else (only,))
        write(sampler, replace(stream, batches=written), request, log.warning)
        return as_arrays(replace(stream, batches=returned))

    def project(
        self,
        images: Any,
        out: str | Path | None = None,
        *,
        label: int | str | None = None,
        class_folders: bool = False,
        iterations: int = ITERATIONS,
        pixels_only: bool = False,
        seed: int = 0,
        worker: int | None = None,
        model: str | None = None,
        step: int | None = None,
        device: str | None = None,
        window: Sequence[float] | None = None,
        as_samples: bool = False,
        code: str | Path | None = None,
    ) -> dict[str, Any]:
        """Find the latent of each image, like `degan project`. `folder` may also be a file from `degan export`.

        Args:
            images: a file or a folder, or a list of them; or an array of images.
            out: an .npz file to write; the image of the pairs is written beside it.
            label: the class of all images, by its index or its name; None to find each image's class.
            class_folders: leave out an image whose folder is not named after a class, instead of finding its class.
            iterations: the optimiser's steps for each image.
            pixels_only: compare the pixels without the ResNet's features, which is faster.
            seed: the seed of the samples from which the search starts.
            worker, model, step, device: as in `generate`.
            window, as_samples, code: as in `predict`.

        Returns:
            Arrays by name, as in the file: `latents`, `files`, `errors` and, with classes, `labels` and `class_names`.
                `generate(latents=...)` takes this dict.

        Raises:
            UsageError: the run has no generator of images, an argument is invalid, or no image can be read.
        """
        from degan.trained.inversion.run import project
        from degan.trained.prediction.run import Request, as_inputs

        folder, out_path = Path(self.folder), None if out is None else Path(out)
        class_name = None if label is None else str(label)
        options = ProjectOptions(class_name, class_folders, iterations, pixels_only, seed, step)
        options.check("{}={!r}")
        name = model_names.from_arguments(model, step=step)
        request = Request(folder, as_inputs(images), out_path, worker, name, device, window, as_samples)
        user_code.use(None if code is None else str(code))
        parts = {} if code else {**_networks_of(folder), **_FUNCTIONS_BY_RUN.get(folder.resolve(), {})}
        with user_code.using(parts):
            return project(request, options, log.warning, "label=").arrays

    def metrics(self) -> list[dict[str, Any]]:
        """Return one dict per logged metric value, with the keys worker, step, metric and value.

        Raises:
            OSError: the run's metrics.jsonl cannot be read.
        """
        return read_lines(self.folder / METRICS)

    def _repr_html_(self) -> str | None:
        """Render the run for a notebook; None if its folder cannot be read."""
        from degan.reports.pages.notebook import cell_output

        try:
            return cell_output(read_run(self.folder))
        except UsageError, OSError:
            return None


def train(
    experiment: str | Path | Mapping[str, Any],
    *,
    generator: Any = None,
    discriminator: Any = None,
    generator_loss: Callable[[Any], Any] | None = None,
    discriminator_loss: Callable[[Any], Any] | None = None,
    classifier: Any = None,
    model: Any = None,
    loss: Callable[..., Any] | None = None,
    metrics: Callable[..., Any] | None = None,
    optimiser: Callable[..., Any] | None = None,
    collate_fn: Callable[[list[Any]], Any] | None = None,
    data: Any = None,
    at_sync: Callable[[SyncPoint], Any] | None = None,
    algorithm: type | None = None,
    worker: int | None = None,
    out: str | Path | None = None,
    resume: bool = False,
    processes: bool = True,
) -> Run:
    """Train until the last step, and return the run.

    Args:
        experiment: a file, the name of a built-in experiment, or a dict with the same keys.
        generator, discriminator, classifier: a `torch.nn.Module`, which starts from its current weights, or a class or
            function that returns a module when called without arguments. A generator maps latents (batch, latent) to
            samples in [-1, 1]. A discriminator maps samples to logits (batch, ...), and a classifier to logits (batch,
            classes).
        generator_loss, discriminator_loss: functions from an object `gan` to a scalar. `gan.real` and `gan.fake` are
            the samples, and `gan.score_real()` and `gan.score_fake()` return the discriminator's outputs for them.
        model: any network, in the same forms, which is trained with `loss` on the dataset's unmodified batches. With a
            `discriminator` it is the generator of paired training, as in pix2pix.
        loss, metrics: functions of `(model, batch)` or `(outputs, targets)` that return a scalar and a dict of numbers,
            respectively.
        optimiser: a function from the trainable parameters to a `torch.optim` optimiser.
        collate_fn: merges a list of samples into a batch, as for a `DataLoader`.
        data: a map-style dataset, a (train, test) pair of datasets, or a function that returns the data.
        at_sync: called with a `SyncPoint` at each sync point, in the worker's process.
        algorithm: a subclass of `degan.algorithms.Algorithm`; its settings go in the experiment's `mode` block.
        worker: the number of the one worker to run in this process, while the others run elsewhere; None to run all.
        out: the run folder; None for runs/NAME or, in a notebook, the first unused of runs/NAME, runs/NAME-2, ...
        resume: continue from the newest checkpoints.
        processes: whether each local worker is a process, which re-imports your code from its file, as in
            `multiprocessing`. Otherwise the workers are threads of this process, and need no Redis server. They are
            always threads if any of the code is defined in a notebook cell.

    Returns:
        The run, which gives access to the trained model and its metrics.

    Raises:
        UsageError: a setting, a network or the data is invalid, or the folder already holds a run and `resume` is not
            set. The one-line message says what to do.
        RunError: a worker has failed.
    """
    user_code.check_not_running()
    arguments = {"generator": generator, "discriminator": discriminator, "classifier": classifier}
    arguments |= {"model": model, "loss": loss, "metrics": metrics, "optimiser": optimiser, "collate_fn": collate_fn}
    arguments |= {"generator_loss": generator_loss, "discriminator_loss": discriminator_loss}
    arguments |= {"dataset": data, "at_sync": at_sync, "algorithm": algorithm}
    parts = {name: part for name, part in arguments.items() if part is not None}
    algorithms = {} if algorithm is None else class_settings(algorithm)
    resumed = (lambda name: _choose_folder(out, name, resume, worker)) if resume else None
    values = _with_algorithm(_with_parts(_settings_dict(experiment), parts), algorithms)
    _check_task_parts(values, parts)
    settings = degan.settings.build(resuming(values, resumed, algorithms), own=algorithms)
    folder = _choose_folder(out, settings.name, resume, worker)
    user_code.give(parts, classes={} if algorithm is None else {algorithm.__name__: algorithm})
    with _api_style_errors(), _releasing_device_memory(loss, metrics, generator_loss, discriminator_loss):
        if worker is not None:
            in_process.run_one(settings, worker, folder, resume)
        elif processes and (code := _code_option(parts)) is not None:
            with backend_flags.passed_to_children():
                _launch(settings, folder, code, resume)
        else:
            in_process.run_all(settings, folder, resume)
    networks = _NETWORKS_BY_RUN[folder.resolve()] = {name: parts[name] for name in NETWORKS if name in parts}
    # Keep the dataset only if it takes a root: otherwise it cannot read new data, and it may be large.
    factory = user_code.optional_part("dataset")
    functions = {
        "loss": loss,
        "collate_fn": collate_fn,
        "dataset": factory if factory is not None and factory.root else None,
    }
    _FUNCTIONS_BY_RUN[folder.resolve()] = functions
    for replaced in [run for run in _BUILT if run.folder.resolve() == folder.resolve()]:
        del _BUILT[replaced]
    run = Run(folder)
    with _releasing_device_memory():
        _BUILT[run] = _build_networks(networks, settings.seed)
    return run


@contextlib.contextmanager
def _releasing_device_memory(*functions: Any) -> Iterator[None]:
    """A context that frees this process's device memory on exit.

    Args:
        functions: the user's functions. A worker moves any that is a module (such as a loss with class weights) to its
            device, so those that started on the CPU are moved back.
    """
    torch = sys.modules.get("torch")
    modules = [one for one in functions if torch and isinstance(one, torch.nn.Module)]
    on_cpu = [module for module in modules if all(one.is_cpu for one in (*module.parameters(), *module.buffers()))]
    try:
        yield
    finally:
        for module in on_cpu:
            module.cpu()
        if "torch" in sys.modules:
            from degan.training.device import device_memory

            device_memory.release()


def join(
    invitation: str | Path,
    root: str | Path | None = None,
    *,
    code: str | Path | None = None,
    settings: Mapping[str, Any] = MappingProxyType({}),
    out: str | Path | None = None,
) -> Run:
    """Take part in a study until it ends, like `degan join`, and return this site's run.

    Args:
        invitation: the file that the study's organiser has sent.
        root: the folder with this site's data.
        code: the Python file that defines the networks or the dataset, if the study needs one.
        settings: overrides for this site, such as `{"data.batch_size": 16}`.
        out: the run folder; None for a folder named after the study and the site.

    Raises:
        UsageError: the invitation, the data or a setting cannot be used.
        RunError: the training has failed.
    """
    from degan.features.study import invitation as invitations
    from degan.features.study.site import join as joining
    from launch.output import Output

    invited = invitations.read(Path(invitation))
    folder = run_folder(None if out is None else str(out), f"{invited.study}-{invited.site}")
    overrides = [f"{name}={_as_yaml(value)}" for name, value in settings.items()]
    code_file, data = (None if one is None else str(one) for one in (code, root))
    with backend_flags.passed_to_children():
        exit_code = joining.run(str(invitation), data, str(folder), overrides, code_file, Output())
    if exit_code:
        raise RunError(
            f"{invited.site} has left the study with the code {exit_code}" + log_tails(folder, invited.worker)
        )
    return Run(folder)


def _as_yaml(value: Any) -> str:
    """A value as `--set` reads it; `str` would turn None and tuples into text."""
    is_structured = value is None or isinstance(value, list | tuple | dict)
    return json.dumps(value, ensure_ascii=False, default=str) if is_structured else str(value)


def load(
    run: str | Path,
    worker: Any = None,
    best: bool = False,
    name: str | None = None,
    *,
    step: int | None = None,
    **parts: Any,
) -> Any:
    """Load a trained generator (its EMA) or classifier as a `torch.nn.Module`, on the CPU and in evaluation mode.

    Its attribute `description` is a dict with its classes, its inputs and their preprocessing. If a custom network
    already has an attribute of that name, the dict is stored as `degan_description`.

    Args:
        run: the run folder, or a file from `degan export`.
        worker: the worker whose model to load; None for the first worker that has a checkpoint. For a run trained by a
            script, pass your network (or a dict of networks) here or as `model=`; it is loaded in place and returned.
            `ema=` takes its EMA in the same way.
        best: load the best checkpoint instead of the newest.
        name: joint (the final shared model), best (that of the best round), personal (the best on this worker's
            validation data), alone (trained without peers), mixture (of `cellular`) or student (of `one_shot`); None
            for the newest checkpoint. `model="personal"` is the same as `name="personal"`.
        step: load the model of this step instead, from a snapshot or a checkpoint. An error lists the steps.
        parts: custom networks as given to `train`; needed if this process has not trained them itself.

    Returns:
        The network. For a script's run, the object that you passed.

    Raises:
        UsageError: there is no such run or model, two arguments choose one, or a script's network is not given.
    """
    from degan.features.script import script_model
    from degan.models import layer_modes
    from degan.trained.exporting import load_for_user

    folder = Path(run)
    if isinstance(parts.get("model"), str) and name is None:
        name = parts.pop("model")
    if not isinstance(worker, Integral | None):
        worker, parts = None, {"model": worker, **parts}
    if script_model.is_from_script(folder):
        if not parts or not parts.keys() <= {"model", "ema"}:
            raise UsageError(f"{run} was trained by a script; give its network: degan.load(RUN, model)")
        saved = script_model.ScriptModel.load(folder, worker, model_names.from_arguments(name, best, step), step)
        saved.into(parts.get("model"), parts.get("ema"))
        return parts.get("model", parts.get("ema"))
    if parts:
        user_code.give(parts)
    networks = parts or _networks_of(folder)
    with user_code.using(networks):
        network = load_for_user(folder, worker, model_names.from_arguments(name, best, step), step)
    layer_modes.set_default_modes(network)
    if parts:
        _NETWORKS_BY_RUN[folder.resolve()] = parts
    elif not networks and not user_code.code_metadata() and folder.is_dir() and _has_custom_networks(folder):
        raise UsageError(
            f"{folder} has custom networks, and this process has only those of another run; give them to degan.load"
        )
    return network


def _networks_of(folder: Path) -> Mapping[str, Any]:
    return _BUILT.get(Run(folder)) or _NETWORKS_BY_RUN.get(folder.resolve(), {})


def _has_custom_networks(folder: Path) -> bool:
    settings = degan.settings.load(folder / FILE, is_start=False)
    return isinstance(settings.classifier or settings.model, AnyOwn)


def _build_networks(networks: Mapping[str, Any], seed: int) -> dict[str, Any]:
    """Build the networks as the workers did; return {} if they cannot be copied or have a large frozen base.

    They are built now because a factory may return different layers later: it may read a loop variable, or a class
    that a notebook redefines.
    """
    if not networks:
        return {}
    from degan.training.device.device_memory import offload_to_cpu
    from degan.training.device.random_generators import seeded

    try:
        with seeded(spawn_seed(seed, "weights")), user_code.using(networks):
            built = {name: user_code.made(name, name) for name in networks}
            frozen = [one for network in built.values() for one in network.parameters() if not one.requires_grad]
            if sum(one.nbytes for one in frozen) > LARGE_BASE_BYTES:
                return {}
            with user_code.using(built):
                return {name: offload_to_cpu(user_code.made(name, name)) for name in built}
    except UsageError:
        return {}


# --- the settings ---------------------------------------------------------------------------------


def _settings_dict(experiment: str | Path | Mapping[str, Any]) -> dict[str, Any]:
    if isinstance(experiment, Mapping):
        return {"name": "own", **experiment}
    values = unfitted(degan.settings.parse(degan.settings.dump(degan.settings.load(experiment))))
    if "betas" not in read_blocks(degan.settings.find_experiment(experiment), is_start=False).get("optimiser", {}):
        # The default depends on the networks, and on the run that is resumed.
        values.get("optimiser", {}).pop("betas", None)
    return values


def _with_parts(values: dict[str, Any], parts: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings with the user's networks and dataset in place of the built-in ones."""
    if ("generator" in parts) != ("discriminator" in parts) and not is_paired(parts):
        raise UsageError("a GAN needs both networks: give generator and discriminator")
    if problem := gan_losses_problem(parts):
        raise UsageError(problem)
    if GAN_LOSSES[0] in parts:
        values = {**values, "loss": "own"}
    if "classifier" in parts or ("model" in parts and not is_paired(parts)):
        values = without_gan_betas(values)
    if "generator" in parts:
        if "classifier" in parts:
            raise UsageError("a run trains a GAN or a classifier; leave one of them out")
        values = {
            **values,
            "model": _custom_network_block(values.get("model"), ("latent", "image_size")),
            "classifier": None,
        }
    if "classifier" in parts:
        values = {
            **values,
            "classifier": _custom_network_block(values.get("classifier"), ("image_size",)),
            "model": None,
        }
    if "model" in parts:
        if not is_task(parts):
            raise UsageError("a run trains a model, a classifier or a GAN; give one of them")
        block = _custom_network_block(values.get("classifier"), ("image_size",), "adversarial") | {"name": "task"}
        block |= {"adversarial": True} if is_paired(parts) else {}
        values = {**values, "classifier": block, "model": None}
    if "dataset" in parts:
        values = {**values, "data": _custom_data_block(values.get("data") or {})}
    return values


def _custom_data_block(data: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `data` block for the user's dataset. Keys that describe a built-in dataset are dropped."""
    dropped = () if data.get("name", "own") == "own" else DATASET_KEYS
    return {**{key: value for key, value in data.items() if key not in dropped}, "name": "own"}


def _check_task_parts(values: Mapping[str, Any], parts: Mapping[str, Any]) -> None:
    """Raise UsageError for an unusable `loss`, `metrics` or the like."""
    for name in GAN_LOSSES:
        if name in parts and not callable(parts[name]):
            raise UsageError(f"{name}= is a {type(parts[name]).__name__}; give a function {name}(gan)")
    for name in (name for name in TASK if name in parts):
        if values.get("classifier") is None:
            raise UsageError(f"{name}= is for a model or a classifier; {GAN_HINT}")
        # With `model`, the functions are test-called later, and errors then point to the user's source line.
        if "model" in parts and not callable(parts[name]):
            raise UsageError(f"{name}= is a {type(parts[name]).__name__}; give a function")
        if "model" not in parts and (fix := user_code.signature_problem(name, parts)):
            raise UsageError(f"{name}= cannot be used; {fix}")


def _with_algorithm(values: dict[str, Any], algorithms: CustomSettings) -> dict[str, Any]:
    """Return the settings with the custom algorithm as their mode. Other keys are kept or dropped as with `--set`."""
    mode = values.get("mode") or {}
    for tag, struct in algorithms.items():
        if isinstance(mode, dict):
            is_other = plain(str(mode.get("name", tag))) != plain(tag)
            known = {*struct.__struct_fields__} - overridden_defaults(struct) if is_other else mode
            mode = {**{key: value for key, value in mode.items() if key in known}, "name": tag}
    return {**values, "mode": mode} if mode else values


def _custom_network_block(block: Any, keys_to_keep: tuple[str, ...], *implied: str) -> dict[str, Any]:
    """Return a custom network's settings block. The settings of a replaced built-in network are dropped silently."""
    block = block or {}
    dropped = [key for key in block if key not in (*keys_to_keep, *implied, "name")]
    if dropped and block.get("name", "own") in ("own", "task"):
        log.warning(
            "your network takes only %s from the settings; remove %s", " and ".join(keys_to_keep), ", ".join(dropped)
        )
    return {"name": "own", **{key: value for key, value in block.items() if key in keys_to_keep}}


# --- the workers ----------------------------------------------------------------------------------


def _choose_folder(out: str | Path | None, name: str, resume: bool, worker: int | None) -> Path:
    """Choose the run folder.

    A notebook cell that is rerun without `out` gets runs/NAME-2 and so on. With `resume` it gets the last of these.

    Raises:
        UsageError: a new run would overwrite an earlier run's checkpoints.
    """
    folder = run_folder(None if out is None else str(out), name)
    if out is None and worker is None and _is_interactive():
        numbered = (folder.with_name(f"{folder.name}-{number}") for number in itertools.count(2))
        for candidate in numbered:
            if not (candidate if resume else folder).exists():
                break
            folder = candidate
    if not resume and in_process.has_checkpoint(folder, worker):
        raise UsageError(f"{folder} already holds a run; pass resume=True to continue it, or out= with another folder")
    return folder


def _is_interactive() -> bool:
    """Whether `__main__` has no source file, as in a notebook or at Python's prompt."""
    return not Path(getattr(sys.modules["__main__"], "__file__", "")).is_file()


@contextlib.contextmanager
def _api_style_errors() -> Iterator[None]:
    """A context that rewrites error messages to suggest arguments of `train` instead of command-line options."""
    try:
        yield
    except (UsageError, RunError) as error:
        error.args = (options_as_arguments(str(error)),)
        raise


def _launch(settings: degan.settings.Experiment, folder: Path, code: str, resume: bool) -> None:
    """Run all workers as local processes; `code` is their `--code`, or empty."""
    from launch.local import plan
    from launch.local import run as local
    from launch.output import Output

    with in_process.settings_file(settings) as file:
        launch_plan = plan.make(str(file), str(folder), resume=resume, code=code or None)
        exit_code = local.run(launch_plan, Output(), list(sys.orig_argv))
    if exit_code:
        failures = [event for event in events.launcher_events(folder) if event.name in ("lost", "alone", "failed")]
        failed = list(dict.fromkeys(event.worker for event in failures if event.worker is not None))
        # The first failure may be the cause of the last: a worker waits in vain for one that has died.
        shown = dict.fromkeys([*failed[:1], *failed[-1:]])
        raise RunError(f"the run ended with the code {exit_code}; {folder / LOG} says why" + log_tails(folder, *shown))
    for worker in range(launch_plan.workers):
        in_process.check_trained(folder, worker)


def _code_option(parts: Mapping[str, Any]) -> str | None:
    """Return the `--code` value with which another process imports these parts, as top-level names of one file.

    Returns:
        "" if there are no parts; None if they are defined in a notebook cell, so that only threads can use them.

    Raises:
        UsageError: the caller is a script, and the parts are not all top-level names of one file.
    """
    if not parts:
        return ""
    modules = [sys.modules["__main__"], *(sys.modules.get(getattr(one, "__module__", "")) for one in parts.values())]
    for module in modules:
        file = getattr(module, "__file__", None)
        # If an object has several names, use the first: later ones may be bound only when the script runs as __main__.
        names = (
            {id(value): name for name, value in reversed(vars(module).items())} if file and Path(file).is_file() else {}
        )
        if all(id(one) in names for one in parts.values()):
            pairs = ",".join(f"{role}={names[id(one)]}" for role, one in parts.items())
            return f"{Path(str(file)).resolve()}:{pairs}"
    if _is_interactive():
        print("the workers are threads of this process, because other processes cannot import the code of a cell")
        return None
    raise UsageError(
        f"{', '.join(parts)}: the workers' processes import these from a file; define them at the top of one, "
        "or train with processes=False"
    )
