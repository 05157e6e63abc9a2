"""Inspects functions whose annotations may have no value, such as a type that is imported under `TYPE_CHECKING`.

Python evaluates annotations when somebody asks for them, so `inspect.signature` raises NameError for such a function.
"""

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Like `inspect.signature`, but an annotation without a value is a `ForwardRef`. Raises TypeError, ValueError."""
    return inspect.Signature.from_callable(function, annotation_format=Format.FORWARDREF)


def make_inspectable(owner: Callable[..., Any]) -> None:
    """Before a library inspects a function, method or class: turn its annotations into text if one has no value."""
    if not isinstance(owner, type):
        owner = inspect.unwrap(owner)
        owner = getattr(owner, "__func__", owner)
    try:
        get_annotations(owner)
    except NameError, AttributeError:
        owner.__annotations__ = get_annotations(owner, format=Format.STRING)
