"""Turns a run's resolved settings back into a short file, and compares two experiments."""

from typing import Any

import msgspec

from degan.settings import recipes
from degan.settings.dotted import MISSING, Blocks, Values, with_values
from degan.settings.loading import build, dump, unfitted
from degan.settings.schema.experiment import Experiment
from degan.settings.yaml_text import parse


def flat(blocks: Blocks) -> Values:
    """The values by the dotted names of `degan.settings.dotted`; a block's inner blocks stay whole."""
    values: Values = {}
    for name, block in blocks.items():
        values |= {f"{name}.{key}": one for key, one in block.items()} if isinstance(block, dict) else {name: block}
    return values


def differences(old: Experiment, new: Experiment) -> dict[str, tuple[Any, Any]]:
    """Both values of each setting that differs; `MISSING` where one experiment has no such setting."""
    before, after = (flat(parse(dump(one))) for one in (old, new))
    pairs = {key: (before.get(key, MISSING), after.get(key, MISSING)) for key in before | after if key != "fitted"}
    return {key: pair for key, pair in pairs.items() if pair[0] != pair[1]}


def minimal_blocks(settings: Experiment) -> Blocks:
    """A file that gives these settings. It omits the defaults, and what the recipe would give again."""
    values = flat(unfitted(parse(dump(settings))))
    defaults = _defaults(settings)
    kept = {
        key: value
        for key, value in values.items()
        if value != defaults.get(key, MISSING) or (settings.recipe and key in recipes.KEYS)
    }
    # Some defaults follow other settings.
    while lost := differences(settings, build(with_values({}, kept), False)).keys() & values.keys() - kept.keys():
        kept |= {key: values[key] for key in lost}
    return with_values({}, kept)


def _defaults(block: msgspec.Struct, prefix: str = "") -> Values:
    values: Values = {}
    for field in msgspec.structs.fields(block):
        inner = getattr(block, field.name)
        if not prefix and isinstance(inner, msgspec.Struct):
            values |= _defaults(inner, f"{field.name}.")
        elif not field.required:
            default = field.default_factory() if callable(field.default_factory) else field.default
            values[prefix + field.name] = msgspec.json.decode(msgspec.json.encode(default))
    return values
