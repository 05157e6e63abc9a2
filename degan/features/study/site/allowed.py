"""Which settings a submitted experiment may choose: an allow-list over the resolved settings.

A number, a boolean or an enumerated value cannot refer to anything at a site, so an experiment may choose it,
unless the setting is private. Free text could be a path, a URL or a class. Private settings describe one site's machine
and files. Both must stay at their defaults unless they are listed here, so a new setting of either sort starts out
refused.
"""

import functools
from collections.abc import Iterator
from typing import Any, NamedTuple

import msgspec
from msgspec import inspect

from degan.settings import Experiment
from degan.settings.loading import PRIVATE
from degan.settings.schema.models import EFFICIENTNET

# The private settings that an experiment may choose. The policy checks those that change what a site sends.
ALLOWED_PRIVATE = frozenset(
    {"connect_timeout_s", "bus.on_isolation", "bus.keep_result_h", "run.log_every", "run.baseline", "run.personal"}
    | {"run.share_verdict", "run.share_curves", "run.share_classes", "run.test_sites"}
)
# The names of pretrained weights. A site reads them from its cache, and downloads only the weights that its invitation
# uses.
PRETRAINED_KEYS = ("model.features", "classifier.features")
# The free text that an experiment may choose.
ALLOWED_TEXT = frozenset({"name", "data.classes", "keep_local", "mode.leaders", "run.test_sites", *PRETRAINED_KEYS})
_NON_TEXT_TYPES = (inspect.BoolType, inspect.IntType, inspect.FloatType, inspect.NoneType, inspect.LiteralType)


class Setting(NamedTuple):
    """One resolved setting.

    Attributes:
        is_text: whether its type admits free text.
        is_for_code: whether only the experiment's custom code reads it.
    """

    key: str
    value: Any
    default: Any
    is_text: bool
    is_for_code: bool

    @property
    def is_set(self) -> bool:
        return bool(self.value != self.default)

    @property
    def is_per_site(self) -> bool:
        """Whether each site chooses it."""
        return self.key in PRIVATE and self.key not in ALLOWED_PRIVATE


def settings_in(block: msgspec.Struct, prefix: str = "") -> Iterator[Setting]:
    """All settings of an experiment, or of one of its blocks."""
    built_in = next(kind for kind in type(block).__mro__ if not getattr(kind, "is_own", False))
    for field in _fields(type(block)):
        key = prefix + field.name
        value = getattr(block, field.name)
        if isinstance(value, msgspec.Struct):
            yield from settings_in(value, f"{key}.")
            continue
        default = field.default if field.default_factory is msgspec.NODEFAULT else field.default_factory()
        is_for_code = key == "script.arguments" or field.name not in getattr(built_in, "__struct_fields__", ())
        yield Setting(key, value, default, _admits_text(field.type), is_for_code)


def site_settings(experiment: Experiment) -> dict[str, Any]:
    """The per-site settings that differ from their defaults, by key, except `peers`."""
    chosen = [one for one in settings_in(experiment) if one.is_per_site and one.is_set and one.key != "peers"]
    return {one.key: one.value for one in chosen}


def forbidden_keys(experiment: Experiment) -> list[str]:
    """The keys that this experiment sets but must not. A site replaces `peers` by its own relay."""
    texts = [one for one in settings_in(experiment) if one.is_text and one.is_set and not one.is_for_code]
    return [
        *site_settings(experiment),
        *(one.key for one in texts if one.key not in ALLOWED_TEXT and one.key not in PRIVATE),
    ]


def text_for_code(experiment: Experiment) -> dict[str, Any]:
    """The free text that the experiment passes to its code. It may name a path, so a site approves it with the code."""
    return {one.key: one.value for one in settings_in(experiment) if one.is_for_code and one.is_text and one.is_set}


def pretrained_weights(experiment: Experiment) -> set[str]:
    """The settings' values that make a worker load pretrained weights."""
    named = {one.value for one in settings_in(experiment) if one.key in PRETRAINED_KEYS}
    if experiment.regularisation.frechet:
        named.add(EFFICIENTNET)
    return named | ({"dinov2"} if experiment.run.dinov2_metrics else set())


@functools.lru_cache(maxsize=64)
def _fields(struct: Any) -> tuple[msgspec.structs.FieldInfo, ...]:
    return msgspec.structs.fields(struct)


@functools.lru_cache(maxsize=1024)
def _admits_text(annotation: Any) -> bool:
    return not _is_non_text(inspect.type_info(annotation))


def _is_non_text(kind: inspect.Type) -> bool:
    if isinstance(kind, inspect.Metadata):
        return _is_non_text(kind.type)
    if isinstance(kind, inspect.UnionType):
        return all(map(_is_non_text, kind.types))
    if isinstance(kind, inspect.TupleType):
        return all(map(_is_non_text, kind.item_types))
    if isinstance(kind, inspect.CollectionType):
        return _is_non_text(kind.item_type)
    return isinstance(kind, _NON_TEXT_TYPES)
