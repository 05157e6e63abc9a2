"""How the user's own training script is run."""

from __future__ import annotations

from typing import Annotated

import msgspec

from degan.settings.schema.base import Settings


class Script(Settings, frozen=True):
    """How `--script` runs your training script."""

    arguments: tuple[str, ...] = ()
    ranks: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 1
    sets_steps: bool = False
