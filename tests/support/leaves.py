"""Every setting by its path, found in the structs themselves, so that a table of settings is known to be complete.

`run.steps` is a setting of a plain block, `mode[federated].quorum` one that only this mode has.
"""

import functools
import re
from typing import Any, NamedTuple, get_args, get_origin, get_type_hints

import msgspec

from degan.settings.schema.experiment import Experiment

# Settings that a kind must have.
GIVEN = {"classes": {"groups": [[0]]}, "file": {"path": "edges"}} | dict.fromkeys(
    ("gaussian", "muffliato", "zip", "anticorrelated"), {"std": 0.5}
)
# The ranges of leaders and cohorts are tried with this number of workers.
SMALLEST = {"name": "small", "peers": 4, "data": {"name": "digits"}, "model": {"name": "mlp"}}
# Settings of an experiment with a classifier, in place of a GAN's model.
OF_CLASSIFIERS = ("classifier", "optimiser.lr")
# Settings of data that comes from a site's files.
OF_SITES = ("classes", "channels", "size", "window", "group_by", "label_file", "label_column", "label_map")
OF_SITES += ("plane", "extra_images", "skip_unreadable", "archives", "zip_encoding", "train_on_all")
OF_SITES += ("exclude", "masks", "part_folders", "file_column", "part_column", "per_site", "fit", "aspect")
# The blocks that a setting or a value needs.
BLOCKS = {
    "secure_sum": {"mode": {"name": "federated", "fraction": 1.0}},
    **{
        name: {"mode": {"name": "federated"}, "privacy": {"secure_sum": 3}}
        for name in ("change_range", "value_range", "identities")
    },
    "moments": {"mode": {"name": "cellular", "codec": "raw"}},
    "momentum": {"optimiser": {"algorithm": "sgd"}},
    "weight_clip": {"loss": "wasserstein_gp"},
    "augment_target": {"regularisation": {"augment": ["cutout"]}},
    "warm_start": {"regularisation": {"reconstruction": 1}},
    **{name: {"conditional": True} for name in ("class_statistics", "class_gain", "own_classes")},
    **{name: {"data": {"name": "folder"}} for name in OF_SITES},
    "aspect": {"data": {"name": "folder", "fit": "stretch"}},
}
# The data that a kind of a block needs, and the classifier that ratings need.
DATA = {"people": "femnist", "matrix_factorisation": "movielens"}
OF_EPSILON = tuple(f"privacy.{name}" for name in ("epsilon", "delta", "budget", "colluders", "tick_s"))
# The classifier out of which pictures can be drawn.
TEACHER = {"name": "resnet", "norm": "batch"}
RECOMMENDER = {"name": "matrix_factorisation"}


class Leaf(NamedTuple):
    """A setting: its path, the path that a person types, its type, its default (NODEFAULT where it must be given)."""

    path: str
    key: str
    kind: Any
    default: Any


@functools.cache
def leaves() -> dict[str, Leaf]:
    """All settings by path."""
    return {leaf.path: leaf for leaf in _of(Experiment, "", "")}


def _of(struct: type, path: str, key: str):
    defaults = {
        field.name: field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        for field in msgspec.structs.fields(struct)
    }
    for name, kind in get_type_hints(struct, include_extras=True).items():
        inner_path, inner_key = f"{path}{name}", f"{key}{name}"
        structs = _structs(kind)
        if not structs:
            yield Leaf(inner_path, inner_key, kind, defaults[name])
        elif structs[0].__struct_config__.tag is None:
            yield from _of(structs[0], f"{inner_path}.", f"{inner_key}.")
        else:
            for one in structs:
                yield from _of(one, f"{inner_path}[{one.__struct_config__.tag}].", f"{inner_key}.")


def _structs(kind: Any) -> list[type]:
    if get_origin(kind) is not None:
        return [struct for arg in get_args(kind) for struct in _structs(arg)]
    return [kind] if isinstance(kind, type) and issubclass(kind, msgspec.Struct) else []


def tags() -> set[str]:
    """The structs that a key may pick, such as `mode[federated]`."""
    return {leaf.path.rpartition("]")[0] + "]" for leaf in leaves().values() if "[" in leaf.path}


def tag_key(block: str) -> str:
    """The key that picks the struct of a block."""
    return "name" if block in ("mode", "model", "classifier") else "kind"


def plain(path: str, *value: Any, **more: Any) -> dict[str, Any]:
    """The smallest experiment in which a setting has this value, or stays as it is, as plain values.

    Args:
        more: further blocks; those of `SMALLEST` are always there.
    """
    data: dict[str, Any] = SMALLEST | more
    if path == "data.prefetch_factor":
        data = data | {"data": data["data"] | {"num_workers": 1}}
    if path.startswith(OF_CLASSIFIERS) or path == "run.personal":
        data = {key: block for key, block in data.items() if key != "model"} | {"classifier": {"name": "mlp"}}
    if path.startswith("mode[one_shot]"):
        data = {key: block for key, block in data.items() if key != "model"} | {"classifier": TEACHER}
    if value == ("movielens",):
        data = {key: block for key, block in data.items() if key != "model"} | {"classifier": RECOMMENDER}
    for kind in DATA.keys() & set(re.findall(r"\w+", path)):
        data = data | {"data": {"name": DATA[kind]}}
    for word in (path.rpartition(".")[2], *value):
        data = data | (BLOCKS.get(word, {}) if isinstance(word, str) else {})
    if "[private]" in path or (path in OF_EPSILON and (path != "privacy.epsilon" or value not in ((), (None,)))):
        network = {"classifier" if path.startswith("classifier") else "model": {"name": "private"}}
        privacy = {"epsilon": 3} | ({"secure_sum": "all"} if path == "privacy.colluders" else {})
        data = {key: data[key] for key in ("name", "peers", "data")} | network | {"privacy": privacy}
    block, key = data, ""
    *blocks, last = path.split(".")
    for part in blocks:
        name, _, tag = part.rstrip("]").partition("[")
        key = f"{key}.{name}" if key else name
        if tag and block.get(name, {}).get(tag_key(key)) != tag:
            block[name] = {tag_key(key): tag} | GIVEN.get(tag, {})
        block[name] = dict(block.get(name) or {})
        block = block[name]
    if value:
        block[last] = value[0]
    return data


def read(experiment: Experiment, path: str) -> Any:
    """The value of a setting in an experiment."""
    found = experiment
    for word in path.split("."):
        name, _, tag = word.rstrip("]").partition("[")
        found = getattr(found, name)
        assert not tag or found.__struct_config__.tag == tag, f"{path}: the experiment has no {tag}"
    return found
