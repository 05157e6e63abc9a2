"""The user's code in this process: networks, data and a callback, from `--code FILE` or from `degan.train`.

    def generator():               latents, float32 (batch, latent), to samples, (batch, *sample_shape) in [-1, 1]
    def discriminator():           samples to logits, (batch, ...), or a list of them; with `model`, also the inputs
    def generator_loss(gan):       a scalar, and likewise `discriminator_loss`; see `degan.training.gan.gan_losses`
    def classifier():              samples to logits, (batch, classes)
    def model():                   any network, with:
    def loss(model, batch):        a scalar; or `loss(outputs, targets)`; also works with a classifier
    def metrics(model, batch):     a dict of numbers; takes either signature of `loss`
    def optimiser(parameters):     a `torch.optim` optimiser
    def collate_fn(items):         a batch, as for a `DataLoader`
    def dataset(part):             a map-style dataset of samples, or of samples with labels; part: train, valid, test
    def dataset():                 the same, but degan holds out a tenth for testing
    def dataset(root):             the same; root is `data.root`, or the `--root` of a site; also dataset(root, part)
    def at_sync(point):            called with a `SyncPoint` of each worker
    class Mine(OnGraph):           an algorithm; see `degan.algorithms`

Each function may also be a class. A network that is given as an instance starts from its current weights.

Terms: each of these definitions is a "part" of the user's code, except that the `part` argument of `dataset` is the
split. A "task" is a `model` with its `loss`.

Invariants:

* An error in this code, `sys.exit` included, is shown with its traceback, without degan's frames.
* The file, `dataset` and the networks' functions draw the same random numbers in every process and on every host, so a
  random split is the same everywhere. For the networks, torch's generator is seeded from the experiment's seed.
"""

import argparse
import contextlib
import contextvars
import copy
import functools
import hashlib
import importlib.util
import inspect
import logging
import os
import sqlite3
import sys
import textwrap
import threading
import traceback
from annotationlib import ForwardRef
from collections.abc import Callable, Collection, Iterator, Mapping, Set
from pathlib import Path
from types import MappingProxyType, ModuleType
from typing import Any, NamedTuple

from degan import HOME
from degan.errors import SEE_UPGRADING, UsageError, os_errors
from degan.parsing import unused_names
from degan.parsing.hook_names import GAN_LOSSES, HOOKS, TASK, also_used, ordinary_names
from degan.parsing.siblings import files_of
from degan.parsing.syntax_trees import locate_class
from degan.settings.algorithms import plain
from degan.settings.code_option import ALGORITHM, HELP, algorithms_in, hooks_in, is_script, is_task, parse_option
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import OwnClassifier, OwnModel
from degan.settings.schema.modes.base import ModeSettings
from degan.utils.atomic import write_atomically
from degan.utils.import_names import importing_from
from degan.utils.seeds import libraries_seeded
from degan.utils.signatures import signature_of

log = logging.getLogger(__name__)

MODULE = "degan_own_code"
SEED = 20261
MAX_QUOTE_LENGTH = 80
# Names of a `dataset` parameter that is true for the training split.
BOOLEAN_SPLIT_PARAMS = "train", "is_train", "training"
# Names of the parameter that receives `data.root`.
ROOT_PARAMS = "root", "data_root", "root_dir", "data_dir"
# Names of the parameter that receives the split, if there is also a root.
SPLIT_PARAMS = "part", "split", "subset", "phase", "mode"
# First-parameter names that show that a function takes (targets, outputs), as in scikit-learn.
TARGET_PARAMS = "y_true", "true", "target", "targets", "label", "labels"


class Custom(NamedTuple):
    """The user's functions for a network, unwrapped; None for a missing one."""

    loss: Callable[..., Any] | None
    metrics: Callable[..., Any] | None
    optimiser: Callable[..., Any] | None


class LoadedCode(NamedTuple):
    """The user code of a process.

    Attributes:
        name: the name of the source file.
        parts: functions, classes or objects by part name; see the module docstring.
        digest: the hash of the file, on which all workers must agree; "" if the parts were passed as objects.
        unread: the parts that are defined only at run time. The settings miss them, since they only parse the file.
        classes: all classes of the file by name; its algorithms are among them.
    """

    name: str = ""
    parts: Mapping[str, Any] = MappingProxyType({})
    digest: str = ""
    unread: Set[str] = frozenset()
    classes: Mapping[str, type] = MappingProxyType({})


class SyncPoint(NamedTuple):
    """The argument of `at_sync`: a step after which a worker evaluates, draws samples or saves a checkpoint.

    Attributes:
        step, worker: the step, from 0, and the worker's number.
        metrics: the latest metrics by name, if this worker evaluates.
        networks: the worker's networks by name, with the generator's EMA as `ema`. Training continues on these objects,
            so copy what you keep.
        folder: this worker's subfolder of the run folder.
    """

    step: int
    worker: int
    metrics: Mapping[str, float]
    networks: Mapping[str, Any]
    folder: Path


class _Process:
    """Process-wide state: the user code, whether its file is being executed, its warnings and its objections."""

    code = LoadedCode()
    is_running = False
    warned: set[tuple[int, str]] = set()
    objections: list[str] = []


# The networks of an earlier run while a thread rebuilds them; they override the process-wide parts.
_PART_OVERRIDES = contextvars.ContextVar[Mapping[str, Any] | None]("earlier", default=None)


def use(given: str | None) -> None:
    """Run the `--code` file and register its parts. Raises UsageError if it cannot be read, or fails."""
    if given is None:
        return
    from degan.project import remote_copy

    file, names = parse_option(given)
    path = Path(file)
    remote_copy.extend_import_path(file)
    if is_script(given):
        # Only a worker runs a script.
        texts = repr(sorted(files_of(file).values())).encode()
        give({}, str(path.absolute()), hashlib.sha256(texts).hexdigest()[:16])
        return
    with os_errors(f"--code {file}"):
        content = path.read_bytes()
    spec = importlib.util.spec_from_file_location(MODULE, path)
    if spec is None or spec.loader is None:
        raise UsageError(f"--code {file}: expected a file that ends with .py")
    module = importlib.util.module_from_spec(spec)
    # This may take minutes, during which the other workers wait.
    log.info("starting: running %s", path.name)
    folder, argv = os.getcwd(), sys.argv
    with _UserCodeGuard(f"--code {file} fails"), importing_from(path.resolve().parent), fixed_seed():
        sys.modules[MODULE] = module
        _Process.is_running = True
        if given == file:
            # Hide degan's arguments, so that a file that parses the command line gets its defaults. A script that calls
            # `degan.train` (its parts are listed) must keep its arguments.
            sys.argv = [file]
        try:
            spec.loader.exec_module(module)
        finally:
            _Process.is_running, sys.argv = False, argv
    if os.getcwd() != folder:
        raise UsageError(f"--code {file}: changes the folder (os.chdir); use paths from Path(__file__).parent instead")
    defined = {name: getattr(module, attribute) for name, attribute in names.items() if hasattr(module, attribute)}
    parts = {name: one for name, one in defined.items() if not isinstance(one, ModuleType)}
    declared = hooks_in(given)
    if given == file:
        parts = {name: one for name, one in parts.items() if name not in ordinary_names(declared)}
        if misnamed := dict(_misnamed_parts(file, parts, declared)):
            name, problem = next(iter(misnamed.items()))
            listing = _code_option(file, parts.keys() - misnamed.keys())
            raise UsageError(f"--code {file}: {name} {problem}; if it is not for degan, rename it or pass {listing}")
    # A module of such a name, as in `from sklearn import metrics`, cannot be meant as a part.
    declared -= {name for name in TASK if name in defined.keys() - parts.keys() and name != "model"}
    for name in declared - parts.keys():
        if name in defined:
            raise UsageError(
                f"--code {file}: {names[name]} is a module; import it under another name, because degan "
                "expects your function or class there"
            )
        if given != file:
            raise UsageError(f"--code {given}: the file has no {names[name]}")
    classes = {name: one for name, one in vars(module).items() if isinstance(one, type)}
    give(parts, file, hashlib.sha256(content).hexdigest()[:16], parts.keys() - declared, classes)
    hooks = {hook: names[hook] for hook in parts}
    algorithms = [one.__name__ for one in algorithms_in(given).values()]
    for line in unused_names.warnings(file, hooks, algorithms, is_listed=file != given):
        warn(line)


def _takes_gan(function: Any) -> bool:
    try:
        parameters = signature_of(getattr(function, "forward", function)).parameters
    except TypeError, ValueError:
        return False
    return list(parameters)[:1] == ["gan"]


def _misnamed_parts(file: str, parts: Mapping[str, Any], declared: Set[str]) -> Iterator[tuple[str, str]]:
    """Yield each name that is unfit for its part or may have it by chance, and why."""
    for name in GAN_LOSSES:
        if name in parts and not _takes_gan(parts[name]):
            yield name, f"cannot be used; write {name}(gan)"

    names = [name for name in TASK if name in parts]
    if is_task(declared):
        # A task's functions are test-called later, and errors then point to the user's source line.
        for name in names:
            if not callable(parts[name]) and not hasattr(parts[name], "step"):
                yield name, "cannot be used; make it a function"
        return

    shared = also_used(file, names)
    for name in names:
        if name not in declared:
            yield name, f"is defined only at run time; to use it, pass {_code_option(file, parts.keys())}"
        elif fix := signature_problem(name, parts):
            yield name, f"cannot be used; {fix}"
        elif name in shared:
            yield name, f"is also used by your other code; to confirm it, pass {_code_option(file, parts.keys())}"


def _code_option(file: str, names: Set[str]) -> str:
    """Return the `--code` option that selects exactly these parts of a file, and its first algorithm."""
    pairs = [f"{name}={name}" for name in HOOKS if name in names]
    pairs += [f"{ALGORITHM}={one.__name__}" for one in algorithms_in(file).values()][:1]
    return f"--code {file}:{','.join(pairs)}"


def signature_problem(name: str, parts: Mapping[str, Any]) -> str:
    """Return the fix if a `loss`, `metrics`, `optimiser` or `collate_fn` does not suit a classifier; else empty."""
    function = parts[name]
    if name == "collate_fn":
        is_used = all(callable(parts.get(one)) for one in ("classifier", "loss")) and "dataset" in parts
        return "" if is_used else "it needs your own dataset, network and loss"
    if name == "optimiser":
        fix, count = "write def optimiser(parameters): return torch.optim.AdamW(parameters)", 1
    else:
        fix, count = f"write {name}(model, batch) or {name}(outputs, targets)", 2
    if not callable(function) or (isinstance(function, type) and name != "optimiser"):
        return fix
    try:
        signature = signature_of(getattr(function, "forward", function))
    except TypeError, ValueError:
        return ""  # Built-in torch functions have no signature.
    lr_kwargs = {"lr": None} if name == "optimiser" and "lr" in list(signature.parameters)[1:] else {}
    try:
        first, second, *_ = *signature.bind(*[None] * count, **lr_kwargs).arguments, "", ""
    except TypeError:
        return fix
    return fix if first in TARGET_PARAMS or second.endswith(("loader", "dataset")) else ""


def add_option(parser: argparse.ArgumentParser) -> None:
    """Add `--code FILE` to a command; the file runs as soon as the option is parsed."""
    parser.add_argument("--code", metavar="FILE", type=use, help=HELP)


def give(
    parts: Mapping[str, Any],
    name: str = "",
    digest: str = "",
    unread: Set[str] = frozenset(),
    classes: Mapping[str, type] = MappingProxyType({}),
) -> None:
    """Register these parts for this process. Raises UsageError if a `dataset` function has an unusable signature."""
    parts = dict(parts)
    if "dataset" in parts:
        parts["dataset"] = DatasetFactory(parts["dataset"])
    _Process.code, _Process.warned = LoadedCode(name, parts, digest, unread, classes), set()
    _Process.objections = []


def register_classes(variables: Mapping[str, Any]) -> None:
    """Register the classes among the running script's variables, so that its algorithm can be found."""
    classes = {name: one for name, one in variables.items() if issubclass(type(one), type)}
    _Process.code = _Process.code._replace(classes=classes)


@contextlib.contextmanager
def using(parts: Mapping[str, Any]) -> Iterator[None]:
    """A context in which this thread builds networks from these parts, and does not repeat their warnings."""
    token = _PART_OVERRIDES.set(parts)
    try:
        yield
    finally:
        _PART_OVERRIDES.reset(token)


def warn(text: str, is_announced: bool = False) -> None:
    """Log a warning about the user code only once, although a worker builds its networks several times."""
    key = threading.get_ident(), text
    if _PART_OVERRIDES.get() is None and key not in _Process.warned:
        _Process.warned.add(key)
        log.warning("%s", text, extra={"is_announced": is_announced})


def object_to(text: str) -> None:
    """Note why the user code would train wrongly. Its networks can still be loaded; see `raise_objections`."""
    if _PART_OVERRIDES.get() is None and text not in _Process.objections:
        _Process.objections.append(text)


def raise_objections(has_trained: bool) -> None:
    """Before the training: raise UsageError for the first objection. A stored run must resume, and only warns."""
    for text in _Process.objections:
        if not has_trained:
            raise UsageError(text)
        warn(text)


def announce(text: str) -> None:
    """Like `warn`, for what only the training reveals: a launcher shows it at once, and at the end."""
    warn(f"warning: {text}", is_announced=True)


def check_not_running() -> None:
    """Raise UsageError if the user's file starts training while a worker is importing it."""
    if _Process.is_running:
        raise UsageError(
            'the workers import your file, and it trains again: put `if __name__ == "__main__":` before it'
        )


def check_used(settings: Experiment) -> None:
    """Check that the user code defines the configured algorithm, and that the settings miss none of its parts.

    Raises:
        UsageError: they do not match. The message names the setting or the part.
    """
    code = _Process.code
    if settings.is_script:
        raise UsageError(
            "this experiment belongs to a script, whose networks and data exist only while it trains; train it with "
            "--script FILE, and use degan export or degan.load(RUN, model) for its weights"
        )
    if settings.mode.is_own:
        algorithm(settings.mode)
    used = {
        "generator": isinstance(settings.model, OwnModel),
        "discriminator": isinstance(settings.model, OwnModel) or settings.is_paired,
        "classifier": isinstance(settings.classifier, OwnClassifier),
        "dataset": settings.data.name == "own",
    }
    for name, is_used in used.items():
        if name in code.unread and not is_used:
            raise UsageError(
                f"--code {code.name}: {name} is defined only at run time, so the settings do not use it; "
                f"define it at the top of the file, or import it by its name: from MODULE import {name}"
            )
    if settings.loss != "own" and (losses := [name for name in GAN_LOSSES if name in code.parts]):
        warn(f"the loss is {settings.loss}, not your {' and '.join(losses)}; to train with yours, set loss: own")
    if settings.classifier is None and (unused := [name for name in TASK if name in code.parts]):
        fix = f"{unused_names.GAN_HINT}; add a model or a classifier"
        warn(f"{Path(code.name).name}: {' and '.join(unused)} {'are' if unused[1:] else 'is'} not used; {fix}")


def code_metadata() -> dict[str, Any]:
    """Return the values on which all workers must agree: the hash of the user's file, if there is one."""
    return {"code (sha256)": _Process.code.digest} if _Process.code.digest else {}


def part(name: str, key: str) -> Any:
    """Return a part as the user gave it; for `dataset`, a `DatasetFactory`.

    Raises:
        UsageError: the part is missing. The message names `key`, the setting that requires it.
    """
    if name in (overrides := _PART_OVERRIDES.get() or {}):
        return overrides[name]
    if name not in _Process.code.parts:
        where = f"{_Process.code.name} has none" if _Process.code.name else "give its file with --code FILE"
        needs = "task needs your functions model and loss" if name == "model" else f"own needs your function {name}"
        where = f"{_Process.code.name} does not define both" if name == "model" and _Process.code.name else where
        raise UsageError(f"{key}: {needs}; {where}")
    return _Process.code.parts[name]


def optional_part(name: str) -> Any:
    """Like `part`, but return None if the part is missing."""
    overrides = _PART_OVERRIDES.get() or {}
    return overrides[name] if name in overrides else _Process.code.parts.get(name)


def result_error(name: str, function: Any, why: str) -> UsageError:
    """Build an error about a function's result that quotes its last `return`: `your loss (my.py, line 9: ...)`."""
    try:
        function = getattr(function, "func", getattr(function, "forward", function))
        lines, first = inspect.getsourcelines(function)
        file = inspect.getfile(inspect.unwrap(function))
    except OSError, TypeError, SyntaxError:
        return UsageError(f"your {name} {why}")
    if _is_internal_file(file) or "site-packages" in Path(file).parts:
        return UsageError(f"your {name} {why}")
    last = max((number for number, line in enumerate(lines) if line.lstrip().startswith("return")), default=0)
    text = textwrap.shorten(lines[last], MAX_QUOTE_LENGTH, placeholder=" ...")
    return UsageError(f"your {name} ({Path(file).name}, line {first + last}: {text}) {why}")


def made(name: str, key: str) -> Any:
    """Instantiate a part: call its factory, or copy it if it is already a module. Raises UsageError."""
    import torch

    from degan.utils.device_draws import drawn_on_cpu

    source = part(name, key)
    if isinstance(source, torch.nn.Module):
        for module in source.modules():
            for attribute, value in vars(module).items():
                if isinstance(value, torch.Tensor) and not value.is_leaf:
                    # Such as the weight that `weight_norm` computes in each pass; deepcopy refuses non-leaf tensors.
                    vars(module)[attribute] = value.detach()
        return call(name, copy.deepcopy, source)
    # The caller has seeded torch's generator.
    with libraries_seeded(SEED), drawn_on_cpu():
        return call(name, source)


def call(name: str, function: Callable[..., Any], *arguments: Any) -> Any:
    """Call user code. If it fails, raise UsageError with its traceback."""
    with _UserCodeGuard(f"your {name} fails"):
        return function(*arguments)


def algorithm(mode: ModeSettings) -> type:
    """Return the class of a custom algorithm. Raises UsageError if the user code does not define it."""
    code, tag = _Process.code, str(mode.__struct_config__.tag)
    by_name = {plain(name): one for name, one in code.classes.items()}
    if plain(tag) not in by_name:
        where = f"{code.name} has no class of this name" if code.name else "give its file with --code FILE"
        raise UsageError(f"mode.name: {tag} is an algorithm of your own; {where}")
    return by_name[plain(tag)]


def keep(mode: ModeSettings, folder: Path) -> None:
    """Copy the source of a custom algorithm into a run folder, for provenance.

    Raises:
        UsageError, OSError: a file cannot be read or written.
    """
    file, text, _ = locate_class(algorithm(mode))
    file = Path(_Process.code.name) if _Process.code.name else file
    # A notebook cell has no file.
    files = files_of(str(file)) if file.is_file() else {f"{mode.__struct_config__.tag}.py": text}
    folder.mkdir(exist_ok=True)
    for name, text in files.items():
        write_atomically(folder / name, text)


@contextlib.contextmanager
def fixed_seed() -> Iterator[None]:
    """A context in which all global random generators start from a fixed seed; their states are restored afterwards."""
    import torch

    from degan.utils.device_draws import drawn_on_cpu

    with libraries_seeded(SEED), torch.random.fork_rng(devices=[]), drawn_on_cpu():
        torch.default_generator.manual_seed(SEED)
        yield


class DatasetFactory:
    """Calls the user's `dataset`: once, or once per split if it takes the split as an argument.

    Attributes:
        root: the function's parameter that receives `data.root`, or None.

    Raises:
        UsageError: the function has required parameters other than the root and the split.
    """

    def __init__(self, given: Any) -> None:
        self._source = given
        self._is_instance = not callable(given) or (hasattr(given, "__getitem__") and not isinstance(given, type))
        self.root: inspect.Parameter | None = None
        if not self._is_instance:
            # Some extension types have no signature.
            with contextlib.suppress(TypeError, ValueError):
                self.root = next(filter(None, map(signature_of(given).parameters.get, ROOT_PARAMS)), None)
            self._check_required_params()

    def __call__(self, root: str | None = None, optional: Collection[str] = ()) -> list[Any]:
        """Return `[dataset]`, or `[train, test]` if the function takes the split. A missing split is an empty list.

        Args:
            optional: the splits whose files may be missing.

        Raises:
            UsageError: the function fails, or needs a root that is not given.
        """
        if self._is_instance:
            return [self._source]
        if root is None and self.root is not None and self.root.default is self.root.empty:
            raise UsageError(f"your dataset needs its {self.root.name}; set data.root, or give a site's --root")

        function = self._bind_root(root)
        if _split_loader(function) is None:
            with fixed_seed():
                return [call("dataset", function)]
        parts = []
        for name in ("train", "test"):
            try:
                dataset = self.part(name, root)
            except UsageError as error:
                if name not in optional or not isinstance(error.__context__, FileNotFoundError):
                    raise
                warn(f"your dataset has no part {name}: {error.__context__}")
                dataset = []
            parts.append([] if dataset is None and name == "test" else dataset)
        return parts

    def part(self, name: str, root: str | None = None) -> Any:
        """Load one split from a `dataset` function that takes the split. Raises UsageError if the function fails."""
        load_split = _split_loader(self._bind_root(root))
        assert load_split is not None, "the dataset was given once for each part"
        with fixed_seed():
            return call("dataset", load_split, name)

    def _check_required_params(self) -> None:
        """Raise UsageError if the function has a required parameter other than the root and the split."""
        function = self._bind_root("")
        needs_root = self.root is not None and self.root.default is self.root.empty
        for one in signature_of(function).parameters.values() if needs_root else ():
            is_needed = one.default is one.empty and one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)
            if is_needed and one.name not in (*SPLIT_PARAMS, *BOOLEAN_SPLIT_PARAMS):
                raise UsageError(
                    f"your dataset needs {one.name}, and degan gives it the root and the part alone; give it a default"
                )
        _split_loader(function)

    def _bind_root(self, root: str | None) -> Any:
        if self.root is None or root is None:
            return self._source
        annotation = self.root.annotation
        if isinstance(annotation, ForwardRef):
            annotation = annotation.__forward_arg__
        is_path = annotation in (Path, "Path", "pathlib.Path") or isinstance(self.root.default, Path)
        return functools.partial(self._source, **{self.root.name: Path(root) if is_path else root})


def _split_loader(function: Callable[..., Any]) -> Callable[[str], Any] | None:
    """Wrap the function so that its only argument is the split. Returns None if no parameter takes the split.

    The split is passed to the parameter named `part`, or else to the only required parameter. A parameter named
    `train`, `is_train` or `training` receives a boolean instead, because the string "test" would be truthy.

    Raises:
        UsageError: other parameters have no default.
    """
    try:
        parameters = signature_of(function).parameters
    except TypeError, ValueError:
        return None  # Some extension types have no signature.
    named = [one for one in parameters.values() if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)]
    required = [one for one in named if one.default is one.empty]
    split_parameter = next((one for one in named if one.name == "part"), required[0] if required else None)
    if others := [one.name for one in required if one is not split_parameter]:
        required_names = " and ".join(one.name for one in required)
        raise UsageError(
            f'your dataset needs {required_names}, but degan passes only the part ("train" or "test"); '
            f"give {' and '.join(others)} a default"
        )
    if parameters and not named and inspect.isfunction(function):
        # A decorator without functools.wraps hides the parameters of the function that it calls.
        hidden = [one for one in inspect.getclosurevars(function).nonlocals.values() if callable(one)]
        return function if len(hidden) == 1 and _split_loader(hidden[0]) else None
    if split_parameter is None:
        return None
    if split_parameter.name in BOOLEAN_SPLIT_PARAMS:
        return lambda part: function(**{split_parameter.name: part == "train"}) if part in ("train", "test") else None
    if split_parameter is named[0] and split_parameter.kind is not split_parameter.KEYWORD_ONLY:
        return function
    return lambda part: function(**{split_parameter.name: part})


class _UserCodeGuard:
    """Turn an exception in user code into a UsageError: a summary line, then the traceback without degan's frames.

    Each step enters it several times, and a class is three times as fast as `contextlib.contextmanager`.
    """

    def __init__(self, error_prefix: str):
        self._error_prefix = error_prefix

    def __enter__(self) -> None:
        import torch

        # User code may change these global modes, on which degan's own computations depend.
        self._torch, self._dtype, self._has_grad = torch, torch.get_default_dtype(), torch.is_grad_enabled()

    def __exit__(self, kind: object, error: BaseException | None, frames: object) -> None:
        if self._torch.is_grad_enabled() != self._has_grad:
            self._torch.set_grad_enabled(self._has_grad)
        if self._torch.get_default_dtype() is not self._dtype:
            self._torch.set_default_dtype(self._dtype)
        # This includes `sys.exit`, which would end the worker as if it had finished.
        if error is not None and not isinstance(error, UsageError | KeyboardInterrupt):
            raise UsageError(f"{self._error_prefix}: {_format_error(error)}") from None


def _format_error(error: BaseException) -> str:
    message = " ".join(str(error).split())
    if isinstance(error, sqlite3.ProgrammingError) and "thread" in message:
        message += " Open it with check_same_thread=False; one thread at a time reads."
    if isinstance(error, ImportError) and str(error.name).partition(".")[0] == "degan":
        message += f"; if an earlier release had it, {SEE_UPGRADING}"
    if isinstance(error, SystemExit):
        message += '; parse the command line under `if __name__ == "__main__":`, since workers have other arguments'
    trace = traceback.TracebackException.from_exception(error)
    frames = [frame for frame in trace.stack if not _is_internal_file(frame.filename)]
    trace.stack = traceback.StackSummary.from_list(frames)
    trace.__cause__ = trace.__context__ = None
    text = "".join(trace.format()).rstrip() if frames else ""
    return f"{type(error).__name__}: {message}" + (f"\n{text}" if text else "")


def _is_internal_file(file: str) -> bool:
    return file.startswith(("<frozen", str(HOME / "degan"), str(Path(importlib.util.__file__).parent)))
