"""The forms in which a file may hold a shared tensor: in any float type, and with its axes in another order."""

import functools
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
import torch

from degan.features.script.files.containers import Record
from degan.features.script.files.search import NEEDLE_BYTES
from degan.features.script.tensors import Tensors
from degan.features.script.weight_history import memory_axes, window_start

FLOATS = (torch.float32, torch.float16, torch.bfloat16, torch.float64)
# The types that a record may have if its format does not say.
POSSIBLE = (*FLOATS, torch.int64, torch.int8, torch.uint8, torch.float8_e4m3fn, torch.float8_e5m2)
SAMPLED_VALUES = 1024


class Form(NamedTuple):
    name: str
    axes: tuple[int, ...]
    dtype: torch.dtype


def as_bytes(tensor: torch.Tensor) -> np.ndarray:
    """The values of a tensor on the CPU, in their logical order."""
    flat = tensor.reshape(-1)
    flat = flat if flat.stride() == (1,) else flat.clone(memory_format=torch.contiguous_format)
    return flat.view(torch.uint8).numpy()


def as_values(data: bytes, dtype: torch.dtype) -> torch.Tensor:
    return torch.frombuffer(bytearray(data), dtype=dtype)


def _as_real(tensor: torch.Tensor) -> torch.Tensor:
    return torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor.detach()


def payload(tensor: torch.Tensor, form: Form) -> np.ndarray:
    """The bytes of a tensor in this form."""
    return as_bytes(_as_real(tensor).cpu().to(form.dtype).permute(form.axes))


def readings(record: Record) -> Iterator[tuple[torch.dtype, int]]:
    """Each type that a record may have, with its number of values."""
    for dtype in POSSIBLE if record.dtype is None else (record.dtype,):
        if record.size and record.size % dtype.itemsize == 0:
            yield dtype, record.size // dtype.itemsize


def is_varied(values: torch.Tensor) -> bool:
    """Whether these values identify a tensor. Constants and round numbers also occur by chance."""
    if not values.is_floating_point():
        return False
    if len(values) >= 4:
        return len(values.float().unique()) > 2
    return not torch.equal(values.bfloat16().double(), values.double()) and values.element_size() * len(values) >= 4


class Forms:
    """Samples of the shared tensors in each of their forms. They hold until the tensors change.

    Attributes:
        tensors: by name, in the model's order; a tied tensor has only its first name.
        aliases: all names of each.
    """

    def __init__(self, tensors: Tensors):
        names: dict[int, list[str]] = defaultdict(list)
        for name, one in tensors.items():
            if one.numel() and one.layout == torch.strided and not one.is_meta:
                names[id(one)].append(name)
        self.aliases = {group[0]: group for group in names.values()}
        self.tensors = {name: _as_real(tensors[name]) for name in self.aliases}
        self._by_count: dict[int, list[str]] = defaultdict(list)
        for name, one in self.tensors.items():
            self._by_count[one.numel()].append(name)
        self._sample = functools.cache(self._take_sample)
        self.needle = functools.cache(self._needle)
        self.orders = functools.cache(self._orders)
        self.of_size = functools.cache(self._of_size)
        self.standardised = functools.cache(self._standardised)

    def _orders(self, name: str) -> list[tuple[int, ...]]:
        """The orders of a tensor's axes that give different bytes; the plain one is first."""
        tensor = self.tensors[name]
        plain = tuple(range(tensor.ndim))
        orders = [plain, memory_axes(tensor), plain[::-1], *((*plain[:i], *plain[i + 1 :], i) for i in plain)]
        distinct: dict[tuple[int, ...], tuple[int, ...]] = {}
        for order in orders:
            distinct.setdefault(tuple(axis for axis in order if tensor.shape[axis] > 1), order)
        return list(distinct.values())

    def of(self, name: str, dtype: torch.dtype) -> list[Form]:
        """The forms of a tensor in a type; none if it cannot be cast to that."""
        own = self.tensors[name].dtype
        fits = dtype == own or (dtype.is_floating_point and own.is_floating_point)
        return [Form(name, axes, dtype) for axes in self.orders(name)] if fits else []

    def _take_sample(self, name: str, axes: tuple[int, ...]) -> torch.Tensor:
        tensor = self.tensors[name].permute(axes)
        start = window_start(tensor.numel())
        end = min(tensor.numel(), start + SAMPLED_VALUES)
        if tensor.is_contiguous():
            return tensor.reshape(-1)[start:end].to("cpu", copy=True)
        return tensor[tuple(map(torch.tensor, np.unravel_index(np.arange(start, end), tensor.shape)))].cpu()

    def sample(self, form: Form) -> torch.Tensor:
        """Some values from `window_start` on."""
        return self._sample(form.name, form.axes).to(form.dtype)

    def _needle(self, form: Form) -> bytes:
        """The first bytes of the sample; fewer than a search needs if the tensor is tiny."""
        return as_bytes(self._sample(form.name, form.axes)[:NEEDLE_BYTES].to(form.dtype))[:NEEDLE_BYTES].tobytes()

    def _of_size(self, dtype: torch.dtype, count: int) -> dict[bytes, list[Form]]:
        """The forms with so many values, by their needles."""
        forms = defaultdict(list)
        for name in self._by_count.get(count, ()):
            for form in self.of(name, dtype):
                forms[self.needle(form)].append(form)
        return dict(forms)

    def _standardised(self, count: int) -> tuple[list[str], torch.Tensor]:
        """For each order of each tensor of this size its name, and its sample as a row for `correlation`."""
        forms = [form for name in self._by_count.get(count, ()) for form in self.of(name, torch.float32)]
        rows = [standardise(self.sample(form)) for form in forms]
        return [form.name for form in forms], torch.stack(rows) if rows else torch.empty(0, device="cpu")


def standardise(values: torch.Tensor) -> torch.Tensor:
    """The dot product of two results is their correlation; it is NaN for a constant."""
    centred = values.double() - values.double().mean()
    standardised: torch.Tensor = centred / centred.norm()
    return standardised
