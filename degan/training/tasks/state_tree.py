"""Flattens nested dicts and lists of tensors and plain values into named tensors, for a safetensors file.

The tensor `tree` holds the structure as JSON, in which every other tensor appears by name.
"""

import json
from collections import Counter
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

TREE = "tree"


def flatten(tree: Any, copies: bool = True) -> dict[str, torch.Tensor]:
    """Name the tensors and encode the structure; `copies` them to the CPU. Raises TypeError: an unsupported value."""
    tensors: dict[str, torch.Tensor] = {}

    def plain(value: Any) -> Any:
        if value is None or isinstance(value, str | int | float):
            return value
        if isinstance(value, torch.Tensor):
            name = str(len(tensors))
            tensors[name] = value.detach()
            if copies:
                tensors[name] = tensors[name].cpu().clone(memory_format=torch.contiguous_format)
            return {"tensor": name}
        if isinstance(value, np.ndarray) and value.dtype.kind in "biufc":
            data = torch.from_numpy(np.frombuffer(value.tobytes(), np.uint8).copy())
            return {"array": [plain(data), value.dtype.str, value.shape]}
        if isinstance(value, set):
            return {"set": [plain(one) for one in value]}
        if isinstance(value, torch.dtype | torch.device):
            return {type(value).__name__: str(value).removeprefix("torch.")}
        if isinstance(value, Counter):
            return {"counter": plain(dict(value))}
        if isinstance(value, Mapping):
            return {"dict": [[plain(key), plain(one)] for key, one in value.items()]}
        if isinstance(value, list | tuple):
            return {"list" if isinstance(value, list) else "tuple": [plain(one) for one in value]}
        if isinstance(value, np.generic):
            return value.item()
        raise TypeError(f"has a {type(value).__name__}; only tensors, numbers, text, lists and dicts are saved")

    text = json.dumps(plain(tree)).encode()
    return tensors | {TREE: torch.frombuffer(bytearray(text), dtype=torch.uint8)}


def unflatten(tensors: Mapping[str, torch.Tensor]) -> Any:
    """The inverse of `flatten`. Raises KeyError, ValueError: the tensors are invalid."""
    # Each tensor is used once, so the result is no larger than the input, which may come from a peer.
    unused = dict(tensors)

    def built(value: Any) -> Any:
        match value:
            case {"tensor": name}:
                return unused.pop(name).clone()
            case {"array": [data, dtype, shape]}:
                return np.frombuffer(built(data).numpy().tobytes(), dtype).reshape(shape).copy()
            case {"set": values}:
                return set(map(built, values))
            case {"dtype": name}:
                if not isinstance(dtype := vars(torch).get(name), torch.dtype):
                    raise ValueError("unknown dtype")
                return dtype
            case {"device": name}:
                return torch.device(name)
            case {"counter": counts}:
                return Counter(built(counts))
            case {"dict": pairs}:
                return {built(key): built(one) for key, one in pairs}
            case {"list": values}:
                return [built(one) for one in values]
            case {"tuple": values}:
                return tuple(map(built, values))
        return value

    return built(json.loads(tensors[TREE].numpy().tobytes()))
