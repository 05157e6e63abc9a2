"""The hand-over of a study, whose sites may return in another folder."""

from collections.abc import Callable

from degan.core.job.hand_over import HandOver
from degan.core.runtime import final_model
from degan.features.privacy import privacy_record
from peers.bus.interface import Bus


class SiteHandOver(HandOver):
    """`degan.features.study.organiser.fetch_result` is the organiser's side."""

    def _take_final(self, bus: Bus, restore: Callable[[], object] | None) -> tuple[final_model.ModelOrigin | None, int]:
        settings = self._settings
        origin, steps = super()._take_final(bus, restore)
        if origin is None and restore is None and (seats := final_model.finished_with_other_settings(bus, settings)):
            self._log(
                f"{', '.join(seats)} completed the study before its seats or timeouts changed; this site gets the "
                "model when one of them repeats its command with a new invitation"
            )
        return origin, steps

    def _describe_taken(self, bus: Bus, origin: final_model.ModelOrigin, is_new: bool) -> str:
        provenance = final_model.own_provenance(bus, self._settings) if is_new else None
        if provenance is None or provenance.is_taken:
            return super()._describe_taken(bus, origin, is_new)
        return (
            "warning: this site has completed the study before, in another folder. Nothing is trained now: the "
            "model and the organiser's table remain those of that training, which may have used today's test "
            "samples. To train again, the organiser changes a setting, such as seed, and invites all sites"
        )

    def _account(self) -> final_model.Account:
        if (record := privacy_record.read(self._home)) is None:
            return super()._account()
        return super()._account()._replace(unit=record.kind, epsilon=record.epsilon(self._settings.privacy.delta))
