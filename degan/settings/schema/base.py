"""The base struct of all blocks of settings, the ranges of their fields, and the markers `Private` and `AgreedIfSet`.

A field carries all that degan knows of a setting: its type, range and default, its marker, and its documentation, which
is the docstring below it or below its type alias. All workers must agree on a setting without a marker.
A pattern has a `description`, which completes the error "expected ...".
"""

from typing import Annotated, TypeVar

import msgspec

T = TypeVar("T")

Private = Annotated[T, msgspec.Meta(title="private")]
"""A setting that may differ between workers. It is part of no digest."""
AgreedIfSet = Annotated[T, msgspec.Meta(title="added")]
"""An agreed setting that enters digests only if it differs from its default, so that adding it changes none."""

# The upper bounds exclude infinity, and values that MessagePack, Redis or an allocation cannot hold.
Natural = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
Positive = Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
Width = Annotated[int, msgspec.Meta(ge=1, le=16384)]
Rate = Annotated[float, msgspec.Meta(gt=0, le=1e6)]
Weight = Annotated[float, msgspec.Meta(ge=0, le=1e6)]
Fraction = Annotated[float, msgspec.Meta(ge=0, lt=1)]
Share = Annotated[float, msgspec.Meta(gt=0, le=1)]
Seconds = Annotated[float, msgspec.Meta(gt=0, le=1e7)]
# The name is also a folder name, so ".." is excluded. The pattern ends with \Z because $ matches before a newline.
Name = Annotated[
    str,
    msgspec.Meta(
        pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}\Z",
        description="1 to 64 letters, digits, dots, dashes or underscores, beginning with a letter or a digit",
    ),
]


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Base of all blocks: frozen, and an unknown key is an error."""


def kind_of(block: msgspec.Struct) -> str:
    """The tag of a block of settings that is a tagged union."""
    return str(block.__struct_config__.tag)
