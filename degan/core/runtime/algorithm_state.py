"""The state of an algorithm in a checkpoint: its public arrays and numbers, restored exactly.

`own.NAME` holds the values of an attribute. `own._forms` is JSON with the metadata that a tensor does not keep: whether
the value was a Python number, a numpy scalar or an array, its dtype, shape and memory order.

An array that `start` created and that was never replaced is filled in place, so views of it stay valid.
"""

import weakref
from collections.abc import Iterable, Mapping
from typing import Any, Literal

import msgspec
import numpy as np

from degan.errors import UsageError
from degan.migrations import algorithm_state

PREFIX = "own."
FORMS_KEY = f"{PREFIX}_forms"
MASK_PREFIX = f"{PREFIX}_mask."
# In the order of the checks: a bool is an int, and numpy's float64 is a float.
KINDS: dict[str, type] = {
    "array": np.ndarray,
    "scalar": np.generic,
    "bool": bool,
    "int": int,
    "float": float,
    "complex": complex,
}
# The dtypes that a checkpoint stores natively; all others are stored as bytes.
NATIVE_DTYPES = tuple(
    map(np.dtype, ("bool", "uint8", "int8", "int16", "int32", "int64", "float16", "float32", "float64"))
)


class AttributeForm(msgspec.Struct, omit_defaults=True):
    """How to rebuild an attribute from its stored values.

    Attributes:
        kind: one of `KINDS`; `long` for an int beyond 64 bits, `deleted` for an attribute of `start` that is gone.
        subclass: the name of the value's class where that derives from one of `KINDS`, such as an `IntEnum`.
        is_first: whether it is the array that `start` made.
        same_as: an earlier attribute that is the same array.
    """

    kind: str
    dtype: str = ""
    shape: tuple[int, ...] = ()
    order: Literal["C", "F"] = "C"
    subclass: str = ""
    is_first: bool = False
    same_as: str = ""


class AlgorithmState:
    """Saves and restores the state of one algorithm object.

    Args:
        algorithm: the object, before any user code has run; the attributes that it already has are not state.
        name: the name of its class, for messages.
    """

    def __init__(self, algorithm: object, name: str):
        self._attributes = vars(algorithm)
        self._name = name
        self._excluded = {"random", *self._attributes}
        self._initial_names: set[str] = set()
        self._initial_arrays = weakref.WeakValueDictionary[str, np.ndarray]()

    def exclude(self, names: Iterable[str]) -> None:
        """Keep attributes out of the state."""
        self._excluded.update(names)

    def _public_attributes(self) -> dict[str, Any]:
        return {
            name: value
            for name, value in self._attributes.items()
            if name not in self._excluded and not name.startswith("_")
        }

    def note_start(self) -> None:
        """Remember the attributes that `start` has made."""
        public = self._public_attributes()
        self._initial_names = set(public)
        self._initial_arrays.update({name: value for name, value in public.items() if isinstance(value, np.ndarray)})

    def saved(self) -> dict[str, np.ndarray]:
        """Copy the state for a checkpoint; empty if there is none. Raises UsageError for an unsupported type."""
        public = self._public_attributes()
        forms = {name: AttributeForm("deleted") for name in sorted(self._initial_names - public.keys())}
        arrays: dict[str, np.ndarray] = {}
        for name, value in public.items():
            form, arrays[PREFIX + name] = self._stored(name, value)
            if isinstance(value, np.ndarray):
                form.is_first = value is self._initial_arrays.get(name)
                form.same_as = next((other for other in forms if public.get(other) is value), "")
            if isinstance(value, np.ma.MaskedArray):
                arrays[MASK_PREFIX + name] = np.ma.getmaskarray(value).flatten()
            forms[name] = form
        return arrays | encode_forms(forms) if forms else {}

    def _stored(self, name: str, value: Any) -> tuple[AttributeForm, np.ndarray]:
        kind = next((kind for kind, base in KINDS.items() if isinstance(value, base)), "")
        subclass = "" if kind == "scalar" or type(value) is KINDS.get(kind) else type(value).__name__
        if kind == "int" and value.bit_length() > 63:
            return AttributeForm("long", subclass=subclass), np.frombuffer(hex(value).encode(), np.uint8).copy()
        if not kind or (array := np.asarray(value)).dtype.kind not in "biufc":
            raise UsageError(
                f"{self._name}.{name} is a {type(value).__name__}, but a checkpoint keeps arrays and numbers only; "
                f"make it one of these, or call it _{name} if a resumed run may reinitialise it"
            )
        form = AttributeForm(kind, array.dtype.str, array.shape, "F" if array.flags.fnc else "C", subclass)
        values = np.array(array, order="C", ndmin=1)
        return form, values if values.dtype in NATIVE_DTYPES else values.reshape(-1).view(np.uint8)

    def restore(self, saved: Mapping[str, np.ndarray]) -> None:
        """Restore the result of `saved`, ignoring other arrays. Call it after `start` and `note_start`."""
        if FORMS_KEY not in saved:
            self._attributes.update(algorithm_state.attributes(saved, self._attributes))
            return
        for name, form in msgspec.json.decode(saved[FORMS_KEY].tobytes(), type=dict[str, AttributeForm]).items():
            if form.kind == "deleted":
                self._attributes.pop(name, None)
            elif form.same_as:
                self._attributes[name] = self._attributes[form.same_as]
            else:
                value = _decode_value(form, saved[PREFIX + name])
                if MASK_PREFIX + name in saved:
                    value = np.ma.masked_array(value, saved[MASK_PREFIX + name].reshape(form.shape).copy())
                self._attributes[name] = _restore_into(self._attributes.get(name), value, form)


def encode_forms(forms: Mapping[str, AttributeForm]) -> dict[str, np.ndarray]:
    """Encode the forms as a checkpoint entry."""
    return {FORMS_KEY: np.frombuffer(msgspec.json.encode(forms), np.uint8).copy()}


def _decode_value(form: AttributeForm, stored: np.ndarray) -> Any:
    if form.kind == "long":
        return int(stored.tobytes(), 16)
    array = np.array(stored.reshape(-1).view(form.dtype).reshape(form.shape), order=form.order)
    if form.kind == "array":
        return array
    return array[()] if form.kind == "scalar" else array.item()


def _restore_into(initial: Any, value: Any, form: AttributeForm) -> Any:
    """The restored value, written into the array from `start` or cast to its subclass where possible."""
    is_fillable = form.is_first and isinstance(initial, np.ndarray) and initial.flags.writeable
    if is_fillable and (initial.shape, initial.dtype) == (value.shape, value.dtype):
        initial[...] = value
        return initial
    if form.subclass and form.subclass == type(initial).__name__ != type(value).__name__:
        return value.view(type(initial)) if form.kind == "array" else type(initial)(value)
    return value
