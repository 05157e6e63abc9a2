"""How the user's own training script is run."""

from typing import Annotated

import msgspec

from degan.settings.schema.base import AgreedIfSet, Private, Settings


class Script(Settings, frozen=True):
    """How `--script` runs your training script."""

    arguments: AgreedIfSet[tuple[str, ...]] = ()
    """The script's arguments, the same at all sites. The arguments after `--` set them.

    `{data_root}` stands for the site's `data.root`, and `{out}` for the worker's folder for results."""
    ranks: Private[Annotated[int, msgspec.Meta(ge=1, le=1024)]] = 1
    """Processes of the script at this site, started as `torchrun` would; together they are one worker."""
    own_files: Private[bool] = True
    """Whether workers are kept from overwriting each other's files, and told when they read another site's."""
    sets_steps: Private[bool] = False
    """Whether the script's `rounds=` replaces `run.steps`. It is on unless you set `run.steps`."""
    defaulted: Private[tuple[str, ...]] = ()
    """Filled in by degan: the settings that you have not set, and that have other defaults for passes by the clock."""
