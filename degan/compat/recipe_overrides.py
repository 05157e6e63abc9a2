"""Overrides that replace a file's tables by an earlier version of the recipes, or by none, as 0.5 and 0.6 allowed."""

from __future__ import annotations

from collections.abc import Collection

from degan.settings import recipes
from degan.settings.dotted import MISSING, Blocks, Build, Values, value_of, with_defaults, with_values

TABLE_SETTINGS = ("recipe_exchange", "recipe_minutes", "recipe_steps")
# Versions 1 and 2 do not fit these values, because `degan new` wrote them into the file.
WRITTEN: Values = {"loss": "hinge", "optimiser.ema_decay": 0.99}
WRITTEN_BY_MODEL: dict[str, Values] = {
    "dcgan": {
        "regularisation.spectral_norm": True,
        "optimiser.generator_lr": 0.001,
        "optimiser.discriminator_lr": 0.001,
    },
    "projected": {"model.fine_head": True, "model.noise": True, "model.self_modulation": True, "model.depth": 2},
}
PHOTO_RATES_OF_VERSION_1: Values = {"optimiser.generator_lr": 0.0016, "optimiser.discriminator_lr": 0.0011}


def without_tables(data: Blocks, overridden: Collection[str], build: Build) -> Blocks:
    """The blocks of a file whose tables the overrides have removed. It keeps its length. Raises SettingsError."""
    data = recipes.with_length(data, build)
    data = with_values(data, {key: MISSING for key in TABLE_SETTINGS if key not in overridden})
    if not data.get("recipe") or data.get("classifier"):
        return data

    written = WRITTEN | WRITTEN_BY_MODEL.get(str(value_of(data, "model.name")), {})
    if data["recipe"] == "photos" and data["recipe_version"] == 1:
        written |= PHOTO_RATES_OF_VERSION_1
    return with_defaults(data, written)
