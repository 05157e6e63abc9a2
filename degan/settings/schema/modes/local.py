"""The local mode: each worker trains alone."""

from typing import TYPE_CHECKING

from degan.settings.schema.modes.base import ModeSettings, Traits, Updates, check_updates

if TYPE_CHECKING:
    from degan.settings.schema.experiment import Experiment


class Local(ModeSettings, frozen=True, tag="local"):
    """No exchange: each worker trains alone on its shard."""

    updates: Updates = "simultaneous"

    @property
    def traits(self) -> Traits:
        return Traits(trains_alone=True)

    def check(self, experiment: Experiment) -> None:
        """Refuse settings that do not fit together. Raises SettingsError: names the key."""
        check_updates(self.updates, experiment)
