"""Refuses to train on data whose reading is unsettled, and lists what the sites of a run must have inferred alike.

Readers only mark such findings (`Unsettled`), so every command that does not train can still read the data. A run
that has trained without this check gets them as warnings, because it must resume with the settings that it has.
"""

from collections.abc import Iterator, Sequence

from degan.data.dataset_summary import DatasetSummary
from degan.data.history import History, has_trained
from degan.data.pixels import CT, WIDE_KINDS
from degan.errors import DataError
from degan.settings.schema.data import Data
from degan.settings.schema.experiment import Experiment

_PLANE_FIX = "set data.plane for all sites, or write data.per_site: [plane]"
_WINDOW_FIX = "set data.window for all sites, or write data.per_site: [window]"


def check(settings: Experiment, found: DatasetSummary, history: History | None) -> None:
    """Raise DataError if a training needs a setting that it lacks."""
    if _is_checked(settings.data, history):
        check_settled(found)
        if found.aspect and _must_declare_aspect(settings):
            raise DataError(
                "data.aspect: with stretched images at several sites, in a study or with privacy.epsilon, the "
                f"experiment must declare the proportions of its samples; set it (this site has {found.aspect:g})"
            )
        if problem := next(_not_comparable(settings, history), None):
            raise DataError(problem)


def check_settled(found: DatasetSummary) -> None:
    """The part of `check` that depends only on the data, for a run that has not begun."""
    if found.unsettled:
        raise DataError(found.unsettled[0])


def inferred(settings: Experiment, history: History | None) -> dict[str, str]:
    """The plane and the ranges that this site has inferred, for comparison with each site that has the same key."""
    if history is None or settings.has_epsilon or not _is_checked(settings.data, history):
        return {}
    # The minimum and maximum of a site's images never leave it.
    scales = {kind: history.scales[kind] for kind in _kinds(settings, history) if history.scales[kind].is_usual}
    values = {f"data (range of {kind})": f"{scale} ({_WINDOW_FIX})" for kind, scale in scales.items()}
    if not settings.has_noise and (planes := _planes(settings, history)):
        values["data (plane)"] = f"{' and '.join(planes)} ({_PLANE_FIX})"
    return values


def check_alike(sites: Sequence[dict[str, str]]) -> None:
    """Compare `inferred` of the sites on one machine, as workers do when they meet. Raises DataError."""
    first: dict[str, tuple[int, str]] = {}
    for worker, values in enumerate(sites):
        for key, value in values.items():
            other, expected = first.setdefault(key, (worker, value))
            if value != expected:
                raise DataError(
                    f"{key} is {expected.partition(' (')[0]} at worker {other}, but worker {worker} has {value}"
                )


def _is_checked(data: Data, history: History | None) -> bool:
    if data.is_test_only:
        return False
    if history is not None and history.is_checked:
        return True
    return not has_trained(data)


def _has_other_sites(settings: Experiment) -> bool:
    return not settings.splits_one_dataset and (settings.max_workers > 1 or bool(settings.run.test_sites))


def _must_declare_aspect(settings: Experiment) -> bool:
    """Whether sites could infer different proportions, an organiser none, or a private model would reveal them."""
    if settings.model is None or settings.data.aspect:
        return False
    return _has_other_sites(settings) or settings.security.study is not None or settings.has_epsilon


def _kinds(settings: Experiment, history: History) -> list[str]:
    """The kinds of values whose range this site has inferred, although it must be that of the other sites."""
    data = settings.data
    if data.window or "window" in data.per_site or not _has_other_sites(settings):
        return []
    return [kind for kind in (*WIDE_KINDS, CT) if kind in history.scales]


def _planes(settings: Experiment, history: History) -> tuple[str, ...]:
    """Like `_kinds`, for the planes of its slices."""
    data = settings.data
    if data.plane or "plane" in data.per_site or not _has_other_sites(settings) or history.formats is None:
        return ()
    return history.formats.planes


def _not_comparable(settings: Experiment, history: History | None) -> Iterator[str]:
    """Yield what a site has inferred, but must not send, or what those who need it would not receive."""
    if history is None:
        return
    # Without declared data, all sites have the same kinds of values, and compare a checksum of any range.
    has_checksum = not (settings.data.is_declared or settings.has_noise)
    for kind in _kinds(settings, history):
        scale = history.scales[kind]
        if not (scale.is_usual or has_checksum):
            yield f"this site's {kind} span {scale}, which is no standard range; {_WINDOW_FIX}"
        elif kind == CT and (settings.security.study or settings.run.test_sites or settings.has_noise):
            yield f"this site's CT files have the window {scale}, which this run does not compare; {_WINDOW_FIX}"
    if settings.has_noise and (planes := _planes(settings, history)):
        yield f"this site's slices are {' and '.join(planes)}, which a run with noise does not compare; {_PLANE_FIX}"
