"""The settings of a run with `--script`: their defaults, and the settings that a script's own loop cannot honour.

A step is one pass of the script's loop. It may take hours, and far longer at one site than at another. So by default
no round has a deadline, no update is refused for its size, and a worker is dropped only if it dies or hangs.
"""

import json
import math
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

import msgspec

from degan.errors import SettingsError, UsageError
from degan.parsing.syntax_trees import parse_content
from degan.settings.schema.base import kind_of
from degan.settings.schema.data import Data, Own
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import Optimiser
from degan.settings.schema.modes.base import ModeSettings
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.leader import MAX_PASS_S
from degan.settings.schema.modes.optional import optional_settings
from degan.settings.schema.script import Script

# How long workers wait for a script that has not reached its loop: in general, and under `degan local`, where they can
# see that it is running.
START_TIMEOUT_S, LOCAL_START_TIMEOUT_S = 600.0, 15.0
# The built-in algorithms that cannot train a script, which provides only its weights; each with the reason.
UNSUPPORTED_ALGORITHMS = {
    "fedprox": "corrects each gradient",
    "scaffold": "corrects each gradient",
    "gradient_tracking": "exchanges each gradient",
    "fednova": "counts the optimiser's steps",
    "mixture": "draws from degan's own generators",
    "multi_discriminator": "exchanges each gradient of a GAN",
    "cellular": "takes each step of a GAN itself",
    "one_shot": "distils degan's own classifiers",
}
SUPPORTED_ALGORITHMS_TEXT = "federated, fedadam, diloco, streaming_diloco, slowmo, gossip or partial_exchange"
RUN = {"log_every": 1, "checkpoint_every": 1, "evaluate_every": 0, "snapshot_every": 0, "keep_best": False}
BUS_DEFAULTS = {"stall_timeout_s": MAX_PASS_S, "finish_timeout_s": MAX_PASS_S, "norm_gate": 0.0}
# Passes by the clock may last a second, so by default they are saved about this often.
CHECKPOINT_EVERY_S = 300.0
# Passes of one step are saved after so many.
CHECKPOINT_EVERY_STEPS = 500


def arguments_override(words: Sequence[str]) -> str:
    """The `--set` override that passes these arguments to the script."""
    return f"script.arguments={json.dumps(list(words), ensure_ascii=False)}"


def with_initial_defaults(data: dict[str, Any], file: str) -> dict[str, Any]:
    """Check the script's syntax, and add a default name and mode to the blocks. Runs before the overrides.

    Raises:
        UsageError: the script cannot be read, or is not valid Python.
    """
    try:
        parse_content(Path(file).read_bytes(), file)
    except OSError as error:
        raise UsageError(f"--script {file}: {error.strerror or error}") from None
    except (SyntaxError, ValueError) as error:
        raise UsageError(f"--script {file}: is not valid Python: {error}") from None

    name = re.sub(r"[^A-Za-z0-9._-]", "_", Path(file).stem).lstrip("._-")[:64] or "script"
    return {"name": name, "mode": {"name": "federated"}, **data}


def complete(data: dict[str, Any], mode: type[ModeSettings] | None, overridden: Collection[str]) -> None:
    """Add the defaults to the blocks, after the overrides.

    Args:
        mode: the settings of the chosen mode; None for an unknown one.
        overridden: the keys that the overrides have set, such as `run.steps`.
    """
    run, bus, script, block = (_ensure_block(data, key) for key in ("run", "bus", "script", "data"))
    if "run.steps" in overridden or "steps" not in run:
        script["sets_steps"] = "run.steps" not in overridden
    # A launcher gives its workers a file with all values, in which only this list tells a default from a choice.
    blocks = {"run.checkpoint_every": run, "mode.weighting": _ensure_block(data, "mode")}
    if isinstance(listed := script.get("defaulted", []), list):
        unset = [key for key, values in blocks.items() if key in listed or key.partition(".")[2] not in values]
        script["defaulted"] = [key for key in unset if key not in overridden]
    run.setdefault("steps", 1)
    _set_defaults(run, RUN)
    _set_defaults(bus, BUS_DEFAULTS)
    _set_defaults(block, {"split": {"kind": "own"}})

    roots = block.get("root")
    _set_defaults(
        data, {"peers": len(roots) if isinstance(roots, list) and roots else 2, "connect_timeout_s": START_TIMEOUT_S}
    )
    if isinstance(data["peers"], int) and data["peers"] > 1:
        # Locally launched workers start without any worker whose script has failed.
        bus.setdefault("begin_with", 1)

    if mode is not None and "local_steps" in mode.__struct_fields__:
        _set_defaults(_ensure_block(data, "mode"), {"local_steps": 1})
    if mode is not None and issubclass(mode, Federated):
        _set_defaults(_ensure_block(data, "mode"), {"fraction": 1.0})
        deadline = _ensure_block(_ensure_block(data, "mode"), "deadline")
        deadline.setdefault("ceiling_s", MAX_PASS_S)
        deadline.setdefault("floor_s", deadline["ceiling_s"] or MAX_PASS_S)


def overrides_of_choices(stored: Experiment, overridden: Collection[str]) -> list[str]:
    """What `complete` records of overridden keys, for a stored run that is changed without its script."""
    defaulted = [key for key in stored.script.defaulted if key not in overridden]
    steps = ["script.sets_steps=false"] if "run.steps" in overridden else []
    return [f"script.defaulted={json.dumps(defaulted)}", *steps]


def _ensure_block(data: dict[str, Any], key: str) -> dict[str, Any]:
    """Return a block, creating it if it is missing. A value that is not a block is kept, and refused later."""
    block = data.setdefault(key, {})
    return block if isinstance(block, dict) else {}


def _set_defaults(block: dict[str, Any], defaults: dict[str, Any]) -> None:
    block.update(defaults | block)


def check_algorithm(settings: Experiment) -> None:
    """Refuse a built-in algorithm that needs more than a script's weights. Raises SettingsError."""
    mode = settings.mode
    for kind in type(mode).__mro__ if settings.is_script else ():
        if (
            issubclass(kind, ModeSettings)
            and not kind.is_own
            and (reason := UNSUPPORTED_ALGORITHMS.get(str(kind.__struct_config__.tag)))
        ):
            raise SettingsError(
                f"mode.name: {mode.__struct_config__.tag} {reason}, and a script gives only its weights after each "
                f"pass; choose one that averages: {SUPPORTED_ALGORITHMS_TEXT}"
            )


def check(settings: Experiment) -> None:
    """Refuse the settings that would have no effect on a script.

    Raises:
        SettingsError: names the key.
    """
    if not settings.is_script:
        if settings.script != Script():
            raise SettingsError("script: belongs to a run of your own script; add --script FILE, or leave it out")
        return

    for key, why in _unsupported_settings(settings):
        raise SettingsError(f"{key}: {why}; leave it out")


def _unsupported_settings(settings: Experiment) -> Iterator[tuple[str, str]]:
    mode, run, options = settings.mode, settings.run, optional_settings(settings.mode)
    one_pass = "a round is one pass of the script's loop"
    if mode.traits.exchanges_gradients:
        yield "mode.exchange", "gradients needs each gradient, and a script gives only its weights after each pass"
    if mode.traits.has_noise:
        yield "mode.noise", "degan cannot account for the steps of a script; add the noise there, as Opacus does"
    if options.local_steps != 1:
        yield "mode.local_steps", one_pass
    if isinstance(mode, Federated):
        if mode.stragglers.fraction:
            yield "mode.stragglers", one_pass
        if mode.optimiser_state != "keep":
            yield "mode.optimiser_state", "the optimiser is the script's own"
        if mode.sampling == "balanced" or mode.weighting == "kl":
            yield "mode.weighting" if mode.weighting == "kl" else "mode.sampling", "degan sees no labels of a script"

    for key in _non_default_keys(settings.optimiser, Optimiser()):
        yield f"optimiser.{key}", "the optimiser is the script's own"
    for key in _non_default_keys(settings.data, Data(name="own", split=Own()), but="root"):
        yield f"data.{key}", "a script reads its data itself, and gets only data.root, from degan.data_root()"
    if settings.init_from:
        yield "init_from", "a script loads its initial weights itself, for example by degan.load(RUN, model)"
    if settings.device != "auto":
        yield "device", "a script chooses its device itself"
    no_evaluation = "degan does not evaluate a script's model; the script does, by degan.score"
    if run.early_stopping:
        yield run.early_stopping, no_evaluation
    for key in ("keep_best", "evaluate_every", "snapshot_every", "evaluate_samples", "measure_snapshots"):
        if getattr(run, key):
            yield f"run.{key}", no_evaluation


def _non_default_keys(actual: msgspec.Struct, default: msgspec.Struct, but: str = "") -> list[str]:
    values = msgspec.structs.asdict(actual)
    return [key for key, value in msgspec.structs.asdict(default).items() if key != but and values[key] != value]


def check_steps(settings: Experiment) -> None:
    """Require `run.steps` for a script that runs on several machines. Raises SettingsError."""
    if settings.script.sets_steps:
        raise SettingsError(
            "run.steps: missing; all machines must know the number of passes before they run the script, so set it"
        )


def with_local_timeout(settings: Experiment) -> Experiment:
    """The settings for `degan local`: a script's default connect timeout is shortened."""
    is_default = settings.is_script and settings.connect_timeout_s == START_TIMEOUT_S
    return msgspec.structs.replace(settings, connect_timeout_s=LOCAL_START_TIMEOUT_S) if is_default else settings


def for_other_machines(settings: Experiment) -> Experiment:
    """The stored settings of `degan local`, with the usual timeout, and with the script's last number of passes."""
    if not settings.is_script:
        return settings
    timeout_s = START_TIMEOUT_S if settings.connect_timeout_s == LOCAL_START_TIMEOUT_S else settings.connect_timeout_s
    fixed = msgspec.structs.replace(settings.script, sets_steps=False)
    return msgspec.structs.replace(settings, connect_timeout_s=timeout_s, script=fixed)


def verdict_notice(settings: Experiment) -> list[str]:
    """What a verdict may cost, for a site that reviews a study; only the running script shows whether it tests."""
    if not settings.is_script or not settings.run.has_verdict or settings.max_workers == 1:
        return []
    more = ", and the personal model a few passes more" if settings.run.personal else ""
    return [f"If the script tests its final model with degan.score, the verdict takes as long as the training{more}."]


def has_own_files(settings: Experiment) -> bool:
    """Whether the workers' files are kept apart. A single worker and a site of a study run as the plain script."""
    return settings.is_script and settings.script.own_files and settings.max_workers > 1 and not settings.security.study


def with_seconds(settings: Experiment, seconds: float) -> Experiment:
    """Return a copy with passes by the clock, and with their defaults. Raises SettingsError: the mode has none."""
    mode, run, defaulted = settings.mode, settings.run, settings.script.defaulted
    if "local_time_s" not in mode.__struct_fields__:
        raise SettingsError(
            f"mode.name: {kind_of(mode)} has no passes by the clock; choose {SUPPORTED_ALGORITHMS_TEXT}"
        )
    mode = msgspec.structs.replace(mode, local_time_s=seconds)
    may_count_work = "mode.weighting" in defaulted and not settings.privacy.has_secure_sum
    # A custom algorithm may rely on the weighting that it declares.
    if may_count_work and isinstance(mode, Federated):
        default = "size" if mode.is_own else type(mode)().weighting
        mode = msgspec.structs.replace(mode, weighting="work" if mode.weighting == default else mode.weighting)
    if "run.checkpoint_every" in defaulted and run.checkpoint_every == 1:
        run = msgspec.structs.replace(run, checkpoint_every=math.ceil(CHECKPOINT_EVERY_S / seconds))
    settings = msgspec.structs.replace(settings, mode=mode, run=run)
    mode.check(settings)
    return settings


def with_single_steps(settings: Experiment) -> Experiment:
    """Return a copy with the default for passes of one step. In a study the organiser decides."""
    if "run.checkpoint_every" not in settings.script.defaulted or settings.security.study is not None:
        return settings
    run = msgspec.structs.replace(settings.run, checkpoint_every=CHECKPOINT_EVERY_STEPS)
    return msgspec.structs.replace(settings, run=run)


def with_clock_of(settings: Experiment, stored: Experiment) -> Experiment:
    """A script's settings as its workers complete them, if `stored` has passes by the clock or of one step."""
    seconds = optional_settings(settings.mode).local_time_s or optional_settings(stored.mode).local_time_s
    if not seconds and stored.script.defaulted and stored.run.checkpoint_every == CHECKPOINT_EVERY_STEPS:
        return with_single_steps(settings)
    is_same_mode = kind_of(settings.mode) == kind_of(stored.mode)
    return with_seconds(settings, seconds) if settings.is_script and is_same_mode and seconds else settings


def with_steps(settings: Experiment, steps: int) -> Experiment:
    """Return a copy with `run.steps` replaced."""
    return msgspec.structs.replace(settings, run=msgspec.structs.replace(settings.run, steps=steps))
