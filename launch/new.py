"""Writes a commented experiment.yaml into the current folder: `degan new [NAME]`.

Defaults and choices come from the settings schema, so they always match the loader. A line `#key: value` is a default,
which the user changes by removing the `#`. A line that begins with `# ` is a plain comment.
"""

from __future__ import annotations

import json
import math
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import yaml
from msgspec.inspect import Field, LiteralType, Metadata, StructType, Type, UnionType, type_info

import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.cli import new_workers
from degan.cli.examples import EXAMPLES_DIR
from degan.errors import UsageError
from degan.features.privacy import protection
from degan.settings import Experiment, algorithms, recipes, yaml_text
from degan.settings.pretrained_defaults import CONNECT_TIMEOUT_S, FINE_TUNING_LR, VALIDATION_FRACTION
from degan.settings.schema.base import Name
from degan.settings.schema.data import FILE_SETTINGS, POINT_DATASETS
from degan.settings.schema.experiment import Kind
from degan.settings.schema.models import RESNET
from degan.storage.runs.folder import SETTINGS
from degan.utils.atomic import write_atomically
from degan.utils.logs import Log
from degan.utils.paths import expand
from launch import new_links, processes
from launch.new_links import Timing
from launch.options import DefaultValue, split_hosts

ALGORITHM = "algorithm.py"
# A comment begins at this column, or after the setting.
COMMENT_COLUMN = 44
FIRST_RUN = {"steps": 2000, "evaluate_samples": 1000}
BUILT_IN = ("digits", *POINT_DATASETS)
KINDS: dict[str, Kind] = {
    **dict.fromkeys(("digits", "mnist", "fashion-mnist", "femnist"), "drawings"),
    "cifar10": "photos",
}
FOLDER_KEYS = ("classes", "channels", "window", *FILE_SETTINGS, "label_map")
COMMENTS = {
    "seed": "the random seed",
    "connect_timeout_s": "how long a worker waits for Redis and its peers at the start",
    "device": "auto, cpu, cuda or cuda:1; auto uses a GPU if there is one",
    "recipe": "fits the rates, the exchange and the settings for classes to each run",
    "root": "the folder with the data on this host",
    "validation": "the share of the patients on which the best and the personal model are chosen",
    "download": "download the dataset once if it is missing",
    "split": "how the data is split between the workers",
    "batch_size": "batch size per worker",
    "classes": "the classes of all sites; a site may hold a subset, and other labels are skipped",
    "channels": "1 converts all images to grey, 3 to colour",
    "window": "the value range, from black to white, of images with more than 8 bits",
    "group_by": "the column, the DICOM field or `folder` that identifies the patient",
    "exclude": "files and folders that are not read: [scouts, '*_old.png']",
    "masks": "the segmentation masks, which are not samples: ['*_mask.png']; [] if there are none",
    "part_folders": "the folders of the parts: {train: A, test: B}; {} if no folder is a part",
    "file_column": "the column that names the images",
    "part_column": "the column that says train, valid or test, or `none`",
    "label_file": "the label list, if it is not called labels.csv",
    "label_column": "the column with the labels; `folder` for class folders, `none` for no labels",
    "label_map": "this site's spellings of the classes: {Pneumonie: pneumonia}",
    "init_from": "a run whose weights initialise this one",
    "latent": "dimension of the latent vector",
    "width": "feature maps at the largest resolution",
    "hidden": "units in each hidden layer",
    "image_size": "height and width in pixels",
    "conditional": "condition the networks on the class label",
    "class_statistics": "draw each class with the BatchNorm statistics of the sites that hold it",
    "keep_local": "networks, or patterns of tensor names, that never leave their worker",
    "pixel_head": "weight of an extra discriminator head on the pixels; 0 disables it",
    "depth": "convolutions at each resolution",
    "fine_head": "an extra discriminator head on the finest detail",
    "self_modulation": "the latent also sets the gains and biases of the generator's layers",
    "class_gain": "how much faster the gains and biases of each class learn",
    "own_classes": "each worker judges only the classes that it holds, and keeps its discriminator",
    "batches": "generated batches per round; in cellular, batches per generation",
    "baseline": "at the end each worker compares training alone with training together",
    "personal": "at the end each worker chooses its own model on its validation data; it never leaves",
    "shrinkage": "how far the covariance of the features is moved towards the identity",
    "fine_tune": "fine-tune the whole network from the discriminant; raise run.steps and mode.local_steps too",
    "symmetry": "the flips and rotations that preserve the class, which lower the noise",
    "epsilon": "what this run spends on each patient; smaller is more private",
    "delta": "keep it well below 1 / the number of patients",
    "budget": "the most that all runs may spend on this site's data; null is epsilon",
    "loss": "the adversarial loss",
    "parts": "number of slices of the model; each step sends one; auto tunes it",
    "slack": "how many steps a worker may be ahead of the slowest; 0 is synchronous, null is no bound",
    "codec": "the encoding of values on the wire",
    "topk_fraction": "share of the values that topk sends",
    "rounding": "how int8 rounds",
    "own": "when a worker applies its own gradient",
    "exchange": "what the workers exchange: parameters or gradients",
    "reduce": "the aggregation rule",
    "byzantine": "how many Byzantine workers trimmed_mean tolerates",
    "updates": "simultaneous, or alternating: the discriminator steps first",
    "leaders": "workers that may lead: the first n, or a list; null is the first three",
    "leader_trains": "whether the leader also trains on its shard",
    "standby": "when standby leaders read the model: every k rounds, or on_demand",
    "route": "all_reduce keeps a worker's traffic from growing with the workers; see docs/all_reduce.md",
    "fraction": "fraction of the live workers selected for a round",
    "local_steps": "local steps per round",
    "local_time_s": "seconds of training between two exchanges; run.steps then counts such passes",
    "weighting": "the weight of each worker's update",
    "swap_every": "epochs between two swaps of the discriminators; 0 is never",
    "deadline": "how long the leader waits for the answers of a round",
    "stragglers": "a fraction of the workers takes fewer steps, simulating slow ones",
    "quorum": "a round is void if less than this fraction of the workers answers",
    "steps": "number of steps; in modes with a leader a step is a round",
    "log": "tensorboard, wandb, mlflow: trackers that also receive the metrics",
    "log_every": "steps between two lines of stats.jsonl",
    "evaluate_every": "steps between two evaluations; 0 is never",
    "evaluate_samples": "samples per evaluation",
    "metrics": "more metrics: dinov2, utility, kid, precision_recall, density_cover",
    "snapshot_every": "steps between sample grids",
    "checkpoint_every": "steps between two checkpoints; null follows snapshot_every",
    "keep_checkpoints": "how many recent checkpoints to keep",
    "keep_best": "also keep the best checkpoint",
    "regularisation": "the discriminator's penalties and augmentation, and the generator's reconstruction loss",
    "optimiser": "lr is for a classifier; generator_lr and discriminator_lr are for a GAN",
    "bus": "leases, timeouts, and what a worker does when it loses its peers",
    "security": "the folder that `degan secure` made for this worker",
}


def run(
    name: str | None,
    data: str,
    root: str | None,
    mode: str,
    workers: int,
    hosts: str,
    is_algorithm: bool,
    log: Log,
    overrides: Sequence[str] = (),
    classify: bool = False,
    minutes: float | None = None,
    epsilon: float | None = None,
    python: str = "python3",
    ssh: str = "ssh",
    no_measure: bool = False,
    kind: Kind | None = None,
) -> int:
    """Write the file, and print the next commands.

    Args:
        name: the experiment's name; None for the name of the current folder.
        workers: the number of local workers; ignored if there are hosts.
        hosts: a comma-separated host or host:port for each worker.
        is_algorithm: whether to write the template for custom algorithms instead.
        overrides: data settings, as `data.key=value`.
        classify: whether to write a classifier instead of a GAN.
        minutes: how long the run may take; None for a first run of at most about ten minutes.
        epsilon: if given, write a differentially private classifier or generator with this budget.
        python, ssh: how the hosts are reached to measure their links, unless `no_measure`.
        kind: the recipe of a GAN for images; None to choose it by the data.

    Returns:
        The exit code: 0.

    Raises:
        UsageError: a value is invalid, the images are unreadable, or the file already exists. Nothing is written then.
    """
    if is_algorithm:
        return write_algorithm(log)
    name = _default_name() if name is None else name
    peers: int | list[str] = [_url(host) for host in split_hosts(hosts)] or workers
    if minutes is not None and not 0 < minutes < math.inf:
        raise UsageError(f"--minutes {minutes:g}: expected a number above 0, such as 60")
    if classify and data == "movielens":
        raise UsageError("--classify: movielens has ratings, so the file gets a recommender instead; leave it out")
    if (classify or epsilon is not None) and root is not None and isinstance(data, DefaultValue):
        data = "folder"
    if (classify and data not in POINT_DATASETS or epsilon is not None) and isinstance(mode, DefaultValue):
        mode = "federated"
    if kind and (classify or epsilon is not None or data not in ("folder", *KINDS)):
        raise UsageError("--kind: chooses a GAN's recipe for images, without --classify or --epsilon; leave it out")
    # Without --data the file is a template for any data and code, and needs no download.
    kind = kind or (None if classify or isinstance(data, DefaultValue) else KINDS.get(data))
    data = str(data)
    if data == "folder" and root is None:
        raise UsageError("--data folder: give --root DIR too, the folder with the images")
    data_overrides = _parse_data_overrides(overrides)
    if epsilon is not None:
        if minutes is not None:
            raise UsageError("--minutes: with --epsilon the recipe is fixed; leave it out")
        data_overrides |= {"name": data} | ({} if root is None else {"root": root})
        return _write_experiment(
            _dp_experiment_text(name, data_overrides, mode, peers, classify, epsilon, log), name, hosts, log
        )
    blocks = _recipe_blocks(kind, data_overrides) if kind else {"data": data_overrides}
    settings = degan.settings.build(
        degan.settings.parse(experiment_text(name, data, root, mode, peers, blocks, classify))
    )
    lines: list[str] = []
    timing = Timing()

    path = Path(SETTINGS)
    root_exists = root is not None and expand(root, "--root").exists()
    if data == "folder" and root is not None and (root_exists or not hosts) and not path.exists():
        if not root_exists:
            raise UsageError(f"--root {root}: there is no such folder; name the folder with the images")
        may_mix = isinstance(mode, DefaultValue) and (len(peers) if isinstance(peers, list) else peers) > 1
        site_data = {"root": root, **({"split": {"kind": "own"}} if hosts else {}), **data_overrides}
        recipe_args = [may_mix, minutes, classify, None, kind, settings.workers if hosts else 1]
        recipe = _choose_recipe(site_data, 1 if hosts else workers, mode, recipe_args, log, one_thread=not hosts)
        mode = mode if recipe["mode"] == mode else recipe["mode"]
        blocks, lines, guessed = recipe["blocks"], recipe["lines"], recipe["proposed"]
        timing = Timing(recipe.get("values", 0), recipe.get("batch_s", 0.0))
        data_overrides |= _guesses_to_write(guessed, bool(hosts), log)
        blocks["data"] |= data_overrides
    elif (data in BUILT_IN or root_exists and not settings.data.download) and not path.exists():
        if kind == "photos" and processes.run([sys.executable, "-m", "degan.fetch", RESNET]).code:
            log.warn(f"warning: cannot fetch {RESNET}; the file has the recipe for drawings, which needs no weights")
            blocks = _recipe_blocks("drawings", data_overrides)
        text = experiment_text(name, data, root, mode, peers, blocks, classify)
        chosen, timing = _estimate_run_length(text, 1 if hosts else workers, minutes, log)
        blocks = recipes.with_values(blocks, chosen)
    elif not path.exists():
        if root is not None and not root_exists and not hosts:
            log.warn(f"warning: there is no {root} yet; put the data there before the run, or set data.download")
        _report_no_estimate("its data is not here", minutes, log)
        if kind:
            lines = ["the run downloads pretrained weights; for an offline machine see degan fetch --help"]
        elif data == "folder" and not classify:
            lines = ["the file has an unconditional DCGAN; --kind photos or --kind drawings keeps the classes"]

    text = experiment_text(name, data, root, mode, peers, blocks, classify)
    settings = degan.settings.build(degan.settings.parse(text))
    links = []
    if isinstance(peers, list) and timing.values and not no_measure:
        links = new_links.measure_peers(peers, python, ssh, log)
    if links and (fitted := new_links.with_passes(settings, mode, blocks, lines, timing, links, minutes)):
        mode, blocks, lines = fitted
    elif route := new_links.route_settings(degan.settings.parse(text), timing.values, links):
        blocks["mode"] = blocks.get("mode", {}) | route

    text = experiment_text(name, data, root, mode, peers, blocks, classify)
    settings = degan.settings.build(degan.settings.parse(text))
    lines += [*new_workers.plan_lines(settings), *new_links.cost_lines(settings, timing, links)]
    for line in lines:
        log.show(line)
    return _write_experiment("".join(f"# {line}\n" for line in lines) + text, name, hosts, log)


def _guesses_to_write(guessed: dict[str, Any], on_hosts: bool, log: Log) -> dict[str, Any]:
    if guessed and on_hosts:
        log.warn("warning: the other hosts have other files, so give this host's worker those lines with --set")
    elif guessed:
        log.warn(f"warning: the guesses are written to {SETTINGS} as settings; check data.{', data.'.join(guessed)}")
    return {} if on_hosts else guessed


def _recipe_blocks(kind: Kind, data: dict[str, Any]) -> dict[str, Any]:
    """The recipe for images that were not inspected."""
    blocks = recipes.written(kind, has_classes=data.get("label_column") != "none")
    return blocks | {"data": blocks["data"] | data, "run": {"steps": FIRST_RUN["steps"]} | blocks["run"]}


def _write_experiment(text: str, name: str, hosts: str, log: Log) -> int:
    """Write the file, and print the next commands; returns 0. Raises UsageError."""
    path = Path(SETTINGS)
    _write(path, text)
    log.show(f"{path}: the experiment {name}, with its settings explained")
    if hosts:
        log.show(f"check the hosts with: degan doctor {path}")
        for number, host in enumerate(split_hosts(hosts)):
            log.show(f"on {host}, with a Redis there and in a folder with this file: degan worker {number}")
    else:
        log.show(f"train all workers on this machine with: degan local {path}")
        log.show(f"or on hosts that have the data: degan hosts {path} --hosts HOST0,HOST1")
    return 0


def _dp_experiment_text(
    name: str, data: dict[str, Any], mode: str, peers: int | list[str], classify: bool, epsilon: float, log: Log
) -> str:
    """Return the experiment file for differential privacy. It may be shared, so it has no statistics of the data."""
    block = "classifier" if classify else "model"
    is_folder = data["name"] == "folder"
    on_hosts = isinstance(peers, list)
    data = {"split": {"kind": "own" if on_hosts and is_folder else "iid"}} | data
    values = {"name": name, "peers": peers, block: {"name": "private"}, "privacy": {"epsilon": epsilon}}
    values["mode"] = {"name": str(mode)}
    # Validate all other settings before reading the images.
    degan.settings.build(values | {"data": ({"classes": [0, 1], "channels": 1} if is_folder else {}) | data})

    if is_folder and expand(data["root"], "--root").exists():
        site_data = {key: value for key, value in data.items() if key != "name"}
        recipe = _choose_recipe(
            site_data, len(peers) if isinstance(peers, list) else peers, mode, [False, None, classify, epsilon], log
        )
        log.show("\n".join(recipe["lines"]))
        data = recipe["blocks"]["data"] | _guesses_to_write(recipe["proposed"], on_hosts, log) | data
    elif is_folder and not (on_hosts and {"classes", "channels"} <= data.keys()):
        fix = ", or declare them with --set data.classes=[A,B] --set data.channels=3" if on_hosts else ""
        raise UsageError(f"--root {data['root']}: there is no such folder; name the folder with the images{fix}")
    for line in protection.statement(outgoing_of(degan.settings.build(values | {"data": data}))):
        log.show(line)

    (top,) = _structs(type_info(Experiment))
    kinds = {field.name: _structs(field.type) for field in top.fields}
    (network,) = [struct for struct in kinds[block] if struct.tag == "private"]
    lines = [
        "# A degan experiment with differential privacy; see docs/epsilon.md. This whole file counts as public.",
        '# A line "#key: value" is a default. To change it, remove the "#".',
        "",
        *_field_lines(top, {"name": name, "peers": peers}, ("name", "peers", "device")),
        "",
        "data:",
        *_field_lines(
            kinds["data"][0], data, [*data, "root", "download", *(FOLDER_KEYS if is_folder else ())], indent=2
        ),
        "",
        "# The recipe is fixed: each try with other settings spends the budget again.",
        f"{block}:",
        "  name: private",
        *_field_lines(network, {}, ("image_size",) if classify else ("symmetry",), indent=2),
        "",
        "privacy:",
        *_field_lines(kinds["privacy"][0], {"epsilon": epsilon}, ("epsilon", "delta", "budget"), indent=2),
        *(
            []
            if classify
            else ["", "run:", *_field_lines(kinds["run"][0], {"metrics": ["utility"]}, ("metrics",), indent=2)]
        ),
    ]
    return "\n".join(lines) + "\n"


def _parse_data_overrides(overrides: Sequence[str]) -> dict[str, Any]:
    """Parse `--set data.key=value` into values by key. Raises UsageError for any other form."""
    values = {}
    for item in overrides:
        setting = re.fullmatch(r"\s*data\.(?!name\b|root\b)(\w+)\s*=(.*)", item, re.DOTALL)
        if setting is None:
            raise UsageError("--set: expected data.KEY=VALUE, such as data.label_column=dx; edit the file for the rest")
        values[setting[1]] = degan.settings.parse(setting[2], f"--set data.{setting[1]}")
    return values


def _estimate_run_length(text: str, workers: int, minutes: float | None, log: Log) -> tuple[dict[str, Any], Timing]:
    """Time a run of at most `minutes` on this machine, and print the expected duration.

    Returns the chosen settings by their dotted names, and what was timed.
    """
    command = [sys.executable, "-m", "degan.cli.new_duration", text, str(workers), json.dumps(minutes)]
    one_thread = isinstance(degan.settings.parse(text)["peers"], int)
    result = processes.run(command, environment=processes.environment_for_degan(one_thread))
    if result.code:
        _report_no_estimate(str(processes.failure("the timing", result.code, result.errors.splitlines())), minutes, log)
        return {}, Timing()
    plan = json.loads(result.output)
    log.show(plan["line"])
    length = {f"run.{key}": value for key, value in plan["run"].items()}
    return length | plan["chosen"], Timing(plan["values"], plan["batch_s"])


def _report_no_estimate(why: str, minutes: float | None, log: Log) -> None:
    """Report that the duration cannot be estimated. Raises UsageError if the user asked for a duration."""
    if minutes is not None:
        raise UsageError(f"--minutes: the run cannot be timed ({why}); leave it out, and set run.steps in the file")
    log.show(f"the run cannot be timed ({why}); once it trains, it shows the time left")


def _choose_recipe(
    data: dict[str, Any], workers: int, mode: str, recipe_args: Sequence[Any], log: Log, one_thread: bool = True
) -> dict[str, Any]:
    """Choose a recipe for the images and this machine, and show its warnings.

    Args:
        recipe_args: the further arguments of `degan.cli.new_recipe.recipe`.
        one_thread: whether the workers are local ones, which have one thread unless the user has set another limit.

    Raises:
        UsageError: the error with which a run on these images would stop.
    """
    log.show(f"inspecting the images in {data['root']}, and this machine")
    # A subprocess, because it loads torch to try the networks on this machine.
    args = [yaml_text.dump(data), str(workers), mode, *map(json.dumps, recipe_args)]
    command = [sys.executable, "-m", "degan.cli.new_recipe", *args]
    result = processes.run(command, environment=processes.environment_for_degan(one_thread))
    if result.code:
        raise processes.failure("inspecting the images", result.code, result.errors.splitlines())
    recipe: dict[str, Any] = json.loads(result.output)
    for warning in recipe["warnings"]:
        log.warn(f"warning: {warning}")
    return recipe | {"lines": "\n".join(recipe["lines"]).splitlines()}


def write_algorithm(log: Log) -> int:
    """Write the template for custom algorithms into this folder, and print the command that trains with it.

    Returns:
        The exit code: 0.

    Raises:
        UsageError: the file exists already, or cannot be written.
    """
    _write(Path(ALGORITHM), (EXAMPLES_DIR / ALGORITHM).read_text(encoding="utf-8"))
    log.show(f"{ALGORITHM}: templates for custom algorithms: on a graph, in rounds and all-to-all")
    log.show(f"train with the first: degan local digits-gossip --code {ALGORITHM} --set mode.name=dpsgd")
    return 0


def _write(path: Path, text: str) -> None:
    """Write a new file. Raises UsageError if it already exists or cannot be written."""
    try:
        write_atomically(path, text, may_replace=False)
    except FileExistsError:
        raise UsageError(
            f"{path.absolute()} exists already and was not changed; move it, or use another folder"
        ) from None
    except OSError as error:
        raise UsageError(f"cannot write {path.absolute()}: {error.strerror or error}") from None


def _url(host: str) -> str:
    """The Redis URL of a host, a host:port, or an IPv6 address with or without brackets. Raises UsageError."""
    host = f"[{host}]" if re.fullmatch(r"[0-9A-Fa-f.]*(:[0-9A-Fa-f.]*){2,}", host) else host
    match = re.fullmatch(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+)(:[0-9]+)?", host)
    if match is None:
        raise UsageError(f"--hosts: {host!r} is not a host; give for instance --hosts host0,host1:7000")
    return f"redis://{host}" if match[2] else f"redis://{host}:6379"


def experiment_text(
    name: str,
    data: str,
    root: str | None,
    mode: str,
    peers: int | list[str],
    recipe: Mapping[str, Any] | None = None,
    classify: bool = False,
) -> str:
    """The text of a commented experiment file.

    Args:
        recipe: blocks of settings that replace the defaults.
        classify: whether to write a classifier instead of a GAN; for images, the pretrained classifier.

    Raises:
        SettingsError: there is no such mode.
    """
    mode = algorithms.canonical_name(str(mode), {})
    blocks = {field.name: field.type for field in _structs(type_info(algorithms.experiment(mode, {})))[0].fields}
    (top,) = _structs(type_info(Experiment))
    modes = {str(struct.tag): struct for struct in _structs(blocks["mode"])}
    block = "model"
    model = "mlp" if data in POINT_DATASETS else "dcgan"
    comment = [
        "# The networks of a GAN. `degan new --classify` writes a classifier; or, without the GAN settings:",
        "#   classifier: {name: gn_lenet, image_size: 32}",
    ]
    training = ["conditional", "class_statistics", "keep_local", "init_from", "loss", "regularisation", "optimiser"]
    if data == "movielens":
        block, model = "classifier", "matrix_factorisation"
        comment, training = ["# The recommender, which learns the ratings."], ["keep_local", "optimiser"]
    elif classify:
        block = "classifier"
        model = "mlp" if data in POINT_DATASETS else "pretrained"
        comment, training = ["# The classifier; see docs/classifiers.md."], ["keep_local", "optimiser"]
    models = {str(struct.tag): struct for struct in _structs(blocks[block])}
    split = "own" if isinstance(peers, list) and data == "folder" else "iid"
    data_values = {"name": data, **({} if root is None else {"root": root}), "batch_size": 32, "split": {"kind": split}}
    # scikit-learn's digits are few and small.
    model_values = {"width": 12} if data == "digits" and block == "model" else {}
    run_values: dict[str, Any] = dict(FIRST_RUN)
    recipe, mode_keys = dict(recipe or {}), None
    if block == "classifier":
        model_values = recipe.get("classifier", {})
        run_values = {"steps": 2000, "personal": True}
    if model == "pretrained":
        run_values["steps"] = 1
        mode_keys = ("fraction", "local_steps")
        recipe.setdefault("connect_timeout_s", CONNECT_TIMEOUT_S)
        recipe.setdefault("optimiser", {"lr": FINE_TUNING_LR})
        recipe["mode"] = {"fraction": 1.0, "local_steps": 1} if mode == "federated" else {}
    data_values |= {"validation": VALIDATION_FRACTION if block == "classifier" else 0.1} | recipe.get("data", {})
    if "model" in recipe:
        model_values = recipe["model"]
        run_values = {}
        model = recipe["model"]["name"]
    run_values |= recipe.get("run", {})
    # A GAN has no personal model, and a classifier has no additional metrics.
    run_keys = {*run_values, *(COMMENTS.keys() - {"personal" if block == "model" else "metrics"})}
    data_keys = ["root", "download", *(FOLDER_KEYS if data == "folder" else ())]
    return "\n".join(
        [
            "# A degan experiment; use the same file on every host. docs/settings.md explains every setting.",
            '# A line "#key: value" is a default, unless a recipe fits it. To change it, remove the "#".',
            "",
            *_field_lines(top, {"name": name}, ("name", "seed")),
            "",
            "# The workers: a number, for `degan local`; on hosts, each worker's Redis URL, in order:",
            "#   peers: ['redis://host0:6379', 'redis://:PASSWORD@host1:6379']",
            "# `degan worker N` is worker N. In a password write %23 for #, %2F for /, %40 for @.",
            *_field_lines(top, recipe | {"peers": peers}, ("peers", "connect_timeout_s", "device")),
            "",
            "# The data. `folder` reads images, DICOM or NIfTI from ROOT, ROOT/CLASS, or ROOT/train/CLASS and",
            "# ROOT/test/CLASS. The split `own` is for hosts that each hold their own data. Every other split",
            "# takes the shards from one dataset, and every host needs a copy of the whole.",
            "data:",
            *_field_lines(_structs(blocks["data"])[0], data_values, [*data_values, *data_keys], indent=2),
            "",
            *comment,
            f"{block}:",
            f"  {f'name: {model}'.ljust(COMMENT_COLUMN - 2)}  # {_join_with_or(models)}",
            *_field_lines(models[model], model_values, indent=2),
            *_field_lines(top, recipe, training),
            *(["", '# A value without "#" always wins over a fitted one.'] if "recipe" in recipe else []),
            *(_field_lines(top, recipe, ["recipe"]) if "recipe" in recipe else []),
            "",
            "# The algorithm by which the workers train together; docs/modes has a page for each.",
            "mode:",
            f"  {f'name: {mode}'.ljust(COMMENT_COLUMN - 2)}  # {_join_with_or(modes)}",
            *_field_lines(modes[mode], recipe.get("mode", {}), mode_keys, indent=2),
            "",
            "# The length of the run. An interval of 0 means never.",
            "run:",
            *_field_lines(_structs(blocks["run"])[0], run_values, list(run_keys), indent=2),
            "",
            "# The connections.",
            *_field_lines(top, {}, ("bus", "security")),
            "",
        ]
    )


def _field_lines(
    struct: StructType, values: Mapping[str, Any], keys: Sequence[str] | None = None, indent: int = 0
) -> Iterator[str]:
    """Yield a struct's fields as lines: a given value as a setting, and a default as a comment.

    Args:
        keys: the fields to write; None for all that have a given value or an entry in `COMMENTS`.
    """
    for field in struct.fields:
        if field.name in (keys or {*values, *COMMENTS}):
            is_given = field.name in values
            value = values[field.name] if is_given else _default(field)
            setting = f"{'' if is_given else '#'}{field.name}: {_to_flow_yaml(value)}"
            choices = _choices(field.type)
            comment = ": ".join(
                filter(None, [COMMENTS.get(field.name, ""), _join_with_or(choices) if len(choices) > 1 else ""])
            )
            if isinstance(value, dict) and not choices:
                # A whole block is too long for a comment on its line.
                yield f"{' ' * indent}# {comment}"
                yield " " * indent + setting
            else:
                yield " " * indent + (f"{setting.ljust(COMMENT_COLUMN - indent)}  # {comment}" if comment else setting)


def _default(field: Field) -> Any:
    default = field.default if field.default is not msgspec.NODEFAULT else field.default_factory()
    value_tree = msgspec.to_builtins(default)
    # A block is written on one line, so omit the keys without a value.
    return (
        {key: value for key, value in value_tree.items() if value is not None}
        if isinstance(value_tree, dict)
        else value_tree
    )


def _to_flow_yaml(value: Any) -> str:
    """Format a value as one line of YAML, or as JSON if the loader would misread the YAML (such as 1e3)."""
    text = yaml.safe_dump(value, default_flow_style=True, sort_keys=False, width=10_000)
    text = text.removesuffix("...\n").strip()
    # A tuple is read back as a list.
    as_json = json.dumps(value)
    return text if degan.settings.parse(text) in (value, json.loads(as_json)) else as_json


def _choices(kind: Type) -> list[str]:
    """Return a field's allowed literals or tags; empty if it takes other values."""
    if isinstance(kind, Metadata):
        return _choices(kind.type)
    if isinstance(kind, UnionType):
        return [word for option in kind.types for word in _choices(option)]
    if isinstance(kind, LiteralType):
        return [str(value) for value in kind.values]
    return [str(kind.tag)] if isinstance(kind, StructType) and kind.tag is not None else []


def _structs(kind: Type) -> list[StructType]:
    options = kind.types if isinstance(kind, UnionType) else (kind,)
    return [option for option in options if isinstance(option, StructType)]


def _join_with_or(items: Sequence[str] | Mapping[str, Any]) -> str:
    """Format words as `a, b or c`."""
    *leading, last = list(items) or [""]
    return f"{', '.join(leading)} or {last}" if leading else last


def _default_name() -> str:
    """Return the current folder's name if it is a valid experiment name, else "experiment"."""
    name = Path.cwd().name
    try:
        msgspec.convert(name, Name)
    except msgspec.ValidationError:
        return "experiment"
    return name
