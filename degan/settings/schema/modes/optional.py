"""The settings that only some modes have. The runtime honours them in any algorithm that declares them as fields."""

from typing import NamedTuple

import msgspec

from degan.settings.schema.modes.base import ModeSettings, Updates


class OptionalSettings(NamedTuple):
    """Each default is the behaviour of an algorithm without that setting."""

    local_steps: int = 1
    local_time_s: float | None = None
    updates: Updates | None = None
    order: str = "generator_first"
    swap_every: float | None = None
    swap_optimiser: bool = True
    feedback_codec: str | None = None

    @property
    def local_updates(self) -> Updates:
        """How a local step updates the two networks of a GAN."""
        return self.updates or ("alternating" if self.order == "discriminator_first" else "simultaneous")


def optional_settings(mode: ModeSettings) -> OptionalSettings:
    """The optional settings of a mode or an algorithm."""
    fields = msgspec.structs.asdict(mode)
    return OptionalSettings(**{name: fields[name] for name in OptionalSettings._fields if name in fields})
