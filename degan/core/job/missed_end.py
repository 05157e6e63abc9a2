"""A host that returns after the others have resumed its run with other options, and have finished it.

Their finish marks have those options (`provenance.RESUMED`). The worker takes them, and then finds the final model as
any late worker does. But its command may also belong to a further extension, whose other workers are still starting:

    its limit is one that the run has reached     it takes the options at once; with `--minutes`, after `GRACE_S`
    its limit is later                            it waits `connect_timeout_s` for another worker first
"""

import contextlib
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import degan.settings
from degan.core.job.hooks import Site
from degan.core.runtime import run_values
from degan.core.runtime.final_model import StopRequestedError
from degan.errors import UsageError
from degan.settings import Experiment, extending
from degan.storage.runs import attendance, set_aside
from degan.storage.runs.provenance import RESULT, RESUMED, FinishMark, Provenance, read_marks
from peers import activity
from peers.board import Wait
from peers.bus.interface import Bus
from peers.errors import OtherValuesError
from peers.membership.lease import live_leases
from peers.membership.processes import is_dead

GRACE_S, POLL_S = 10.0, 0.2


class Finished(NamedTuple):
    step: int
    worker: int
    provenance: Provenance


def follow(site: Site, bus: Bus, newest: int, is_continued: Callable[[], object]) -> None:
    """Return unless the run has finished after step `newest` with other options, and nobody continues it.

    Args:
        bus: shows only the marks of this worker's history.

    Raises:
        OtherValuesError: this worker must begin again with those options.
        UsageError: other settings differ too.
        StopRequestedError: the user has stopped it.
    """
    settings = site.workload.settings
    raw = bus.get_finish_marks()
    marks = read_marks(settings, raw)
    finished = _latest(site, marks, newest)
    if finished is None or site.has_taken_values or is_continued():
        return
    if any(mark.fits and _last_step(mark, settings) >= finished.step for mark in marks.values()):
        return

    error = _other_values(settings, finished, raw)
    if not site.history.names and (error is None or not _may_be_late(site, finished)):
        return
    wait_s = settings.connect_timeout_s
    if error is not None and site.history.names and _has_reached(settings, finished, error):
        wait_s = min(wait_s, GRACE_S) if settings.run.extended_from else 0.0

    what = f"worker {finished.worker} has finished this run after {settings.unit} {finished.step:,}"
    if wait_s:
        site.console.log(f"{what}; unless another worker continues it within {wait_s:g} s, that model is the result")
    if _is_resumed_within(site, bus, marks, wait_s):
        return
    raise error or UsageError(f"{what}, with other settings; to take its final model, resume with its file")


def _last_step(mark: FinishMark, settings: Experiment) -> int:
    """0 if the mark does not tell."""
    if model := mark.provenance.models.get(RESULT):
        return model.step
    return settings.run.steps if mark.fits else int(mark.provenance.resumed.get("run.steps", 0))


def _latest(site: Site, marks: Mapping[int, FinishMark], newest: int) -> Finished | None:
    """The furthest end with other settings, unless this worker has it, or has gone back from it."""
    settings = site.workload.settings
    found = [
        Finished(_last_step(mark, settings), worker, mark.provenance) for worker, mark in marks.items() if not mark.fits
    ]
    given_up = set_aside.steps_of(site.home)
    later = [one for one in found if one.step > newest and one.step not in given_up]
    return max(later, key=lambda one: (one.step, -one.worker), default=None)


def _other_values(settings: Experiment, finished: Finished, raw: Mapping[int, bytes]) -> OtherValuesError | None:
    """The values with which this worker's settings would be those of the finished run; None if there are none."""
    if not run_values.open_keys(settings, is_resumed=True):
        return None
    ours: Mapping[str, Any] = degan.settings.agreed(settings)
    theirs = finished.provenance.resumed
    keys = [key for key in RESUMED if ours.get(key) != theirs.get(key)]
    error = OtherValuesError(finished.worker, keys, {key: theirs[key] for key in keys if key in theirs})
    with contextlib.suppress(UsageError):
        if read_marks(run_values.settings_with(settings, error), raw)[finished.worker].fits:
            return error
    return None


def _may_be_late(site: Site, finished: Finished) -> bool:
    """Whether a worker without a history resumes the very file whose run was extended, and may have been absent."""
    settings, theirs = site.workload.settings, finished.provenance
    is_of_file = theirs.extended_from == extending.file_limits(settings)
    allows_absence = attendance.has_dynamic_membership(settings) or "bus.begin_with" in theirs.resumed
    return site.resume is not None and is_of_file and allows_absence


def _has_reached(settings: Experiment, finished: Finished, error: OtherValuesError) -> bool:
    """Whether this worker asks for no more training than the finished run has had."""
    run, theirs = settings.run, finished.provenance
    if set(error.keys).isdisjoint(extending.LIMITS):
        return True
    if run.extended_from is None and theirs.extended_from == extending.file_limits(settings):
        return True
    if run.extended_from is not None and not theirs.extended_from:
        return False
    limits = zip(extending.LIMITS[1:], run.limits[1:], strict=True)
    return run.steps <= finished.step or any(ours and ours <= theirs.resumed.get(key, 0) for key, ours in limits)


def _is_resumed_within(site: Site, bus: Bus, marks: Mapping[int, FinishMark], seconds: float) -> bool:
    """Whether a worker comes that has not finished."""
    done = {mark.incarnation for mark in marks.values()}
    for _ in Wait(seconds, POLL_S):
        leases = [*live_leases(bus).values(), *bus.misplaced_leases()]
        if any(one.incarnation not in done and not one.is_leaving and not is_dead(one) for one in leases):
            return True
        site.signals.check_cancelled()
        if site.signals.is_together:
            raise StopRequestedError("it was asked to stop, and has nothing new to save")
        activity.current().note_waiting()
    return False
