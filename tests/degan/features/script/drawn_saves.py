"""Ways to save a model, drawn from a seed, and readers that give each file's contents as plain tensors."""

import argparse
import copy
import dataclasses
import io
import os
import pickle
import random
import shutil
import zipfile

import numpy as np
import safetensors.torch
import torch
from torch import nn


@dataclasses.dataclass
class Holder:
    net: object
    note: str = "kept"


class Slots:
    __slots__ = ("net",)

    def __init__(self, net):
        self.net = net


def _floats(model, convert):
    return {key: convert(one) if one.is_floating_point() else one.clone() for key, one in model.state_dict().items()}


def _rows(model):
    """The matrices cut in two, as a mixture's experts are."""
    state = model.state_dict()
    cut = {key: one.chunk(2) for key, one in state.items() if one.ndim == 2 and len(one) > 3}
    halves = {f"{key}.{index}": one.clone() for key, parts in cut.items() for index, one in enumerate(parts)}
    return {key: one for key, one in state.items() if key not in cut} | halves


FLAT = {
    "state": lambda model: model.state_dict(),
    "half": lambda model: _floats(model, torch.Tensor.half),
    "double": lambda model: _floats(model, torch.Tensor.double),
    "transposed": lambda model: _floats(model, lambda one: one.permute(*reversed(range(one.ndim))).contiguous()),
    "split": _rows,
    "prefixed": lambda model: {f"module.{key}": one.clone() for key, one in model.state_dict().items()},
    "first layer": lambda model: model[0].state_dict(),
    "vector": lambda model: {"all": nn.utils.parameters_to_vector(model.parameters()).detach()},
}
NESTED = {
    "module": lambda model: model,
    "list": lambda model: [one.detach().clone() for one in model.parameters()],
    "dataclass": lambda model: Holder(model),
    "slots": lambda model: Slots(model.state_dict()),
    "namespace": lambda model: argparse.Namespace(net=copy.deepcopy(model).bfloat16(), zeros=torch.zeros(6)),
}


def _buffered(saved, path):
    torch.save(saved, buffer := io.BytesIO())
    with open(path, "wb") as file:
        file.write(buffer.getvalue())


def _opened(save):
    def write(saved, path):
        with open(path, "wb") as file:
            save(saved, file)

    return write


def _arrays(saved):
    return {key: one.numpy() for key, one in saved.items() if isinstance(one, torch.Tensor)}


def _load(path):
    return torch.load(path, weights_only=False)


def _unpickle(path):
    with open(path, "rb") as file:
        return pickle.load(file)


# Each with its reader.
ANY_OBJECT = {
    "torch": (lambda saved, path: torch.save(saved, path), _load),
    "stream": (_opened(lambda saved, file: torch.save(saved, file)), _load),
    "buffer": (_buffered, _load),
    "legacy": (lambda saved, path: torch.save(saved, path, _use_new_zipfile_serialization=False), _load),
    "pickle": (_opened(lambda saved, file: pickle.dump(saved, file)), _unpickle),
}
ONLY_FLAT = {
    "safetensors": (
        lambda saved, path: safetensors.torch.save_file({k: v.contiguous() for k, v in saved.items()}, path),
        lambda path: safetensors.torch.load_file(path),
    ),
    "npz": (_opened(lambda saved, file: np.savez(file, **_arrays(saved))), lambda path: dict(np.load(path))),
    "arrays": (_opened(lambda saved, file: pickle.dump(_arrays(saved), file)), _unpickle),
}
CONTAINERS, FORMATS = FLAT | NESTED, ANY_OBJECT | ONLY_FLAT
PAIRS = [(name, how) for name in CONTAINERS for how in (FORMATS if name in FLAT else ANY_OBJECT)]


def draw(seed, count):
    """Containers and formats, each with what the script does next."""
    rng = random.Random(seed)
    return [(*pair, rng.choice(["nothing", "clear", "rename", "copy", "link"])) for pair in rng.sample(PAIRS, count)]


def save(model, path, container, how, then="nothing"):
    saved = CONTAINERS[container](model)
    if isinstance(saved, dict):
        saved["epoch"] = torch.tensor(7)
    first = f"{path}.first" if then in ("rename", "copy", "link") else path
    FORMATS[how][0](saved, first)
    if then == "clear" and isinstance(saved, dict | list):
        saved.clear()
    elif first != path:
        {"rename": os.replace, "copy": shutil.copyfile, "link": os.link}[then](first, path)


def plain(value):
    if isinstance(value, nn.Module):
        return dict(value.state_dict())
    if isinstance(value, np.ndarray):
        return torch.tensor(value)
    if isinstance(value, Slots):
        return plain(value.net)
    if isinstance(value, Holder | argparse.Namespace):
        return plain(vars(value))
    if isinstance(value, dict):
        return {key: plain(one) for key, one in value.items()}
    if isinstance(value, str):
        return torch.tensor(list(value.encode()))
    return value


def assert_same(path, expected, how):
    if zipfile.is_zipfile(path) and how != "legacy":
        with zipfile.ZipFile(path) as archive:
            assert archive.testzip() is None
    read = FORMATS[how][1]
    torch.testing.assert_close(plain(read(path)), plain(read(expected)), rtol=0, atol=0, msg=lambda m: f"{path}: {m}")
