"""The settings that `privacy.epsilon` needs: filled in if an experiment omits them, and checked otherwise.

A recipe (a differentially private training procedure) is fixed, so settings that it would ignore are refused. So are
settings that could let the data reach a model or a message without noise.
"""

from typing import Any

import msgspec

from degan.errors import SettingsError
from degan.settings.pretrained_defaults import CONNECT_TIMEOUT_S
from degan.settings.schema.data import Classes, Dirichlet, Iid, Mixed, Own, People
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import Optimiser, PrivateClassifier, PrivateGenerator, Regularisation
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.privacy import Privacy

# The number of rounds in which each recipe releases sums, and the spare rounds that make up for void rounds.
ROUNDS = {"classifier": 61, "model": 5}
SPARE_ROUNDS = 4
# It applies only if an override adds a deadline.
DEADLINE_FLOOR_S = 300.0
REQUIRED_MODE_SETTINGS: dict[str, Any] = {
    "fraction": 1.0,
    "weighting": "uniform",
    "quorum": 1.0,
    "share_histograms": False,
}
FREE_MODE_SETTINGS = ("leaders", "standby", "deadline")
SUPPORTED_DATASETS = ("folder", "digits", "mnist", "fashion-mnist", "cifar10", "femnist")
# The splits that give each sample to one worker, and drop none because of another sample.
SUPPORTED_SPLITS = Own | Iid | Classes | Dirichlet | Mixed | People


def with_defaults(data: dict[str, Any]) -> dict[str, Any]:
    names = [key for key in ROUNDS if isinstance(data.get(key), dict) and data[key].get("name") == "private"]
    if not names:
        return data

    run = {"steps": ROUNDS[names[0]] + SPARE_ROUNDS, "checkpoint_every": 1, "keep_best": False, "baseline": False}
    defaults: dict[str, dict[str, Any]] = {"run": run, "bus": {"on_isolation": "wait"}}
    mode = data.get("mode", {})
    if isinstance(mode, dict) and mode.get("name", "federated") == "federated":
        defaults["mode"] = {
            "name": "federated",
            **REQUIRED_MODE_SETTINGS,
            "deadline": {"floor_s": DEADLINE_FLOOR_S},
        }
    top: dict[str, Any] = {"connect_timeout_s": CONNECT_TIMEOUT_S}
    if names[0] == "model":
        defaults["optimiser"], top["conditional"] = {"ema_decay": 0.0}, True
    blocks = {key: data.get(key, {}) for key in defaults}
    return top | data | {key: defaults[key] | block for key, block in blocks.items() if isinstance(block, dict)}


def check(settings: Experiment) -> None:
    """Refuse settings that privacy accounting cannot cover, and a recipe without epsilon. Raises SettingsError."""
    block, network = ("model", settings.model) if settings.classifier is None else ("classifier", settings.classifier)
    is_recipe = isinstance(network, PrivateClassifier | PrivateGenerator)
    _check_noise(settings.privacy, settings.workers)
    if settings.privacy.epsilon is None:
        if is_recipe:
            raise SettingsError(f"{block}.name: private needs privacy.epsilon; set it, such as privacy: {{epsilon: 3}}")
        return
    if settings.is_script:
        raise SettingsError(
            "privacy.epsilon: degan cannot account for a script; use Opacus in its loop, without this setting"
        )
    settings.check_networks()
    if not is_recipe:
        assert network is not None, "check_networks has seen that there is one"
        raise SettingsError(
            f"privacy.epsilon: degan cannot account for training {block}.name: {network.__struct_config__.tag}; use "
            "`degan new --epsilon E` (with or without --classify), or Opacus in your own loop without this setting"
        )
    if type(settings.mode) is not Federated:
        raise SettingsError(
            f"privacy.epsilon: degan cannot account for mode.name: {settings.mode.__struct_config__.tag}; set "
            "mode.name: federated, also for one worker"
        )
    _check_data(settings)
    for key, (value, required) in _required_values(settings, settings.mode).items():
        if value != required:
            shown = msgspec.json.encode(required).decode()
            raise SettingsError(f"{key}: with privacy.epsilon it must be {shown}; leave it out")
    if settings.run.steps < ROUNDS[block]:
        raise SettingsError(f"run.steps: the private recipe takes {ROUNDS[block]} rounds; raise it, or leave it out")


def _check_noise(privacy: Privacy, workers: int) -> None:
    actual, defaults = msgspec.structs.asdict(privacy), msgspec.structs.asdict(Privacy())
    for name in ("delta", "budget", "colluders", "tick_s"):
        if privacy.epsilon is None and actual[name] != defaults[name]:
            raise SettingsError(f"privacy.{name}: has no effect without privacy.epsilon; set that, or leave it out")
    if privacy.colluders is not None and not privacy.has_secure_sum:
        raise SettingsError("privacy.colluders: sites share the noise only with privacy.secure_sum; set that too")
    if privacy.colluders is not None and privacy.value_range < defaults["value_range"]:
        raise SettingsError(
            "privacy.value_range: with privacy.colluders it must not be lowered, because a site that declines a round "
            "would reveal something about a sum that has only part of the noise; leave it out"
        )
    if privacy.noise_sites(workers) < 1:
        min_sites = privacy.min_sites(workers)
        raise SettingsError(
            f"privacy.colluders: must be less than {min_sites}, the minimum number of sites in a sum; lower it"
        )


def _check_data(settings: Experiment) -> None:
    data = settings.data
    if data.name not in SUPPORTED_DATASETS:
        raise SettingsError(
            f"privacy.epsilon: degan cannot account for data.name: {data.name}; use images in a folder or an .npz file"
        )
    if not isinstance(data.split, SUPPORTED_SPLITS):
        raise SettingsError(
            f"data.split.kind: {data.split.__struct_config__.tag} repeats or drops samples, which privacy.epsilon does "
            "not account for; use own, iid, classes or dirichlet"
        )
    for key, value in {"classes": data.classes, "channels": data.channels}.items():
        if data.name == "folder" and not value:
            raise SettingsError(f"data.{key}: with privacy.epsilon it must not be inferred from the data; declare it")


def _required_values(settings: Experiment, mode: Federated) -> dict[str, tuple[object, object]]:
    """The settings that differential privacy fixes: key -> (given value, required value)."""
    is_generator, run = settings.classifier is None, settings.run
    fixed: dict[str, tuple[object, object]] = {
        "init_from": (settings.init_from, None),
        "keep_local": (settings.keep_local, ()),
        "conditional": (settings.conditional, is_generator),
        "class_statistics": (settings.class_statistics, False),
        "loss": (settings.loss, "non_saturating"),
        "data.validation": (settings.data.validation, 0),
        "run.patience": (run.patience, None),
        "run.target": (run.target, None),
        "run.keep_best": (run.keep_best, False),
        "run.baseline": (run.baseline, False),
        "run.personal": (run.personal, False),
        "run.share_verdict": (run.share_verdict, False),
        "run.share_curves": (run.share_curves, False),
        "run.share_classes": (run.share_classes, False),
        "bus.on_isolation": (settings.bus.on_isolation, "wait"),
    }
    if settings.privacy.has_secure_sum or settings.splits_one_dataset or settings.bus.begin_with == 1:
        # Only sites that add the full noise to sums of their own data can do without the others.
        fixed["bus.begin_with"] = settings.bus.begin_with, None
    blocks: dict[str, tuple[msgspec.Struct, msgspec.Struct]] = {
        "mode": (mode, Federated(**REQUIRED_MODE_SETTINGS)),
        "optimiser": (settings.optimiser, Optimiser(ema_decay=0.0) if is_generator else Optimiser()),
        "regularisation": (settings.regularisation, Regularisation()),
    }
    for name, (actual, required) in blocks.items():
        values = msgspec.structs.asdict(actual)
        for key, value in msgspec.structs.asdict(required).items():
            if key not in FREE_MODE_SETTINGS:
                fixed[f"{name}.{key}"] = values[key], value
    return fixed
