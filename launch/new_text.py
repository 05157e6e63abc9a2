"""The text of the file that `degan new` writes: the chosen settings, and a few others as comments.

A line `#key: value` has the value that the run will use, be it a default or fitted by the recipe. The user fixes or
changes it by removing the `#`. A line that begins with `# ` is a plain comment.
"""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import msgspec
import yaml
from msgspec.inspect import LiteralType, Metadata, Type, UnionType, type_info

import degan.settings
from degan.settings import Experiment, algorithms
from degan.settings.dotted import Blocks
from degan.settings.schema.data import POINT_DATASETS

# A comment begins at this column, or after the setting.
COMMENT_COLUMN = 32
# A comment lists at most so many allowed values.
MAX_CHOICES = 3
# The settings that a file shows although it does not give them, if its networks and its mode have them.
OFFERED = {
    "seed",
    "device",
    "model.image_size",
    "classifier.fine_tune",
    *(f"mode.{key}" for key in ("parts", "slack", "codec", "exchange", "fraction", "local_steps", "graph", "batches")),
    "run.evaluate_every",
}
OFFERED_WITH_RECIPE = {
    "data.flip",
    "keep_local",
    "optimiser.algorithm",
    "optimiser.generator_lr",
    "optimiser.discriminator_lr",
}
OFFERED_WITH_EPSILON = {"device", "classifier.image_size", "model.symmetry", "privacy.delta", "privacy.budget"}
PRIVATE_TITLE = (
    "A degan experiment with differential privacy; see `degan --docs privacy`. This whole file counts as public.\n"
    "# The recipe is fixed: each try with other settings spends the budget again."
)
COMMENTS = {
    "peers": "a number for degan local; for hosts, [redis://host0:6380, ...]",
    "secret": "the file that protects the run; the same on every host",
    "seed": "the random seed",
    "connect_timeout_s": "how long a worker waits for Redis and its peers at the start",
    "device": "auto, cpu, cuda, cuda:1 or mps; auto uses a CUDA GPU if there is one",
    "recipe": "the tuned settings that fill in what this file leaves out",
    "recipe_exchange": "what several workers send; `degan --docs recipes` has the choices",
    "recipe_frechet": "the generator also matches the statistics of a deep network's features",
    "recipe_minutes": "the clock ends the run, unless you give run.steps, run.minutes or run.epochs",
    "recipe_steps": "the length where the clock cannot end the run",
    "init_from": "the run whose weights this one continues",
    "grown_from": "the smaller sizes whose output layers the generator keeps",
    "train_on_all": "hold out no image for testing or validation",
    "flip": "also train on mirrored images; wrong for text and for many scans",
    "num_workers": "processes of each worker that read images ahead",
    "two_stages": "train 64 pixels first, and then an upsampler",
    "augment": "keeps the discriminator from memorising the images",
    "root": "the folder with the data on this host",
    "validation": "the share of the patients on which the best and the personal model are chosen",
    "download": "download the dataset once if it is missing",
    "split": "iid: shards of data that all hosts have; own: each has its own",
    "batch_size": "batch size per worker",
    "classes": "the classes of all sites; a site may hold a subset, and other labels are skipped",
    "channels": "1 converts all images to grey, 3 to colour",
    "fit": "how images become square",
    "aspect": "with fit: stretch, the width of generated images divided by their height",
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
    "latent": "dimension of the latent vector",
    "width": "feature maps at the largest resolution",
    "hidden": "units in each hidden layer",
    "image_size": "height and width in pixels",
    "conditional": "condition the networks on the class label",
    "keep_local": "networks, or patterns of tensor names, that never leave their worker",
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
    "parts": "number of slices of the model; each step sends one; auto tunes it",
    "slack": "the staleness bound in steps; 0 is synchronous, null is no bound",
    "algorithm": "soap, adam, adamw or sgd",
    "refresh_every": "steps between two computations of the eigenvectors of SOAP",
    "refresh_delay": "steps that the GPU trains while the CPU computes them",
    "codec": "the encoding of values on the wire",
    "own": "when a worker applies its own gradient",
    "exchange": "what the workers exchange",
    "reduce": "the aggregation rule",
    "updates": "the order of the two networks' steps",
    "route": "all_reduce keeps a worker's traffic from growing with the workers; see `degan --docs all_reduce`",
    "fraction": "fraction of the live workers selected for a round",
    "local_steps": "local steps per round",
    "local_time_s": "seconds of training between two exchanges; run.steps then counts such passes",
    "sampling": "how a round's workers are drawn",
    "graph": "who averages with whom",
    "weighting": "the weight of each worker's update",
    "swap_every": "epochs between two swaps of the discriminators; 0 is never",
    "steps": "number of steps; in modes with a leader a step is a round",
    "log_every": "steps between two lines of stats.jsonl",
    "evaluate_every": "steps between two evaluations; 0 is never",
    "evaluate_samples": "samples per evaluation",
    "evaluate_reals": "training images with which dinov2 compares them",
    "metrics": "more metrics: dinov2, utility, kid, precision_recall, density_cover",
    "snapshot_every": "steps between sample grids",
}


def experiment_text(blocks: Blocks) -> str:
    """The text of a commented experiment file with these blocks. Raises SettingsError."""
    settings = degan.settings.build(blocks)
    if settings.has_epsilon:
        title, shown = PRIVATE_TITLE, set(OFFERED_WITH_EPSILON)
    else:
        title = "A degan experiment; use the same file on every host. `degan --docs settings` explains every setting."
        shown = OFFERED | {f"mode.{key}" for key in algorithms.mode_values(blocks["mode"]["name"], {})}
    if settings.recipe:
        shown |= OFFERED_WITH_RECIPE
    if settings.data.name not in ("digits", *POINT_DATASETS):
        shown |= {"data.root", "data.group_by" if settings.data.name == "folder" else "data.download"}
    usage = '# A line "#key: value" shows the value that the run will use. To change it, remove the "#".'
    return "\n".join([f"# {title}", usage, *_lines(settings, blocks, shown), ""])


def _lines(block: msgspec.Struct, given: Mapping[str, Any], shown: Collection[str], indent: str = "") -> Iterator[str]:
    """A block's given settings, and its `shown` ones as comments. Only the top level has blocks of several lines."""
    if block.__struct_config__.tag is not None:
        yield f"{indent}name: {given['name']}"
    for field in msgspec.structs.fields(block):
        key, value = field.name, getattr(block, field.name)
        inner = {name.removeprefix(f"{key}.") for name in shown if name.startswith(f"{key}.")}
        if isinstance(block, Experiment) and isinstance(value, msgspec.Struct):
            if given.get(key):
                yield f"{key}:"
                yield from _lines(value, given[key], inner, "  ")
            elif inner:
                used = {name: one for name, one in msgspec.to_builtins(value).items() if name in inner}
                yield f"#{key}: {to_flow_yaml(used)}"
        elif key in given or key in shown:
            mark = "" if key in given else "#"
            setting = f"{indent}{mark}{key}: {to_flow_yaml(given.get(key, msgspec.to_builtins(value)))}"
            choices = _choices(type_info(field.type))
            parts = [
                COMMENTS.get(key),
                _join_with_or(choices) if 1 < len(choices) <= MAX_CHOICES else None,
            ]
            comment = ": ".join(filter(None, parts))
            yield f"{setting.ljust(COMMENT_COLUMN)}  # {comment}" if comment else setting


def to_flow_yaml(value: Any) -> str:
    """Format a value as one line of YAML, or as JSON if the loader would misread the YAML (such as 1e3)."""
    text = yaml.safe_dump(value, default_flow_style=True, sort_keys=False, width=10_000)
    text = text.removesuffix("...\n").strip()
    # A tuple is read back as a list.
    as_json = json.dumps(value)
    return text if degan.settings.parse(text) in (value, json.loads(as_json)) else as_json


def _choices(kind: Type) -> list[str]:
    """Return a field's allowed words; empty if it takes other values."""
    if isinstance(kind, Metadata):
        return _choices(kind.type)
    if isinstance(kind, UnionType):
        return [word for option in kind.types for word in _choices(option)]
    return [value for value in kind.values if isinstance(value, str)] if isinstance(kind, LiteralType) else []


def _join_with_or(items: Sequence[str]) -> str:
    *leading, last = items
    return f"{', '.join(leading)} or {last}"
