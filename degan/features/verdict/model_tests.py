"""The results of named models on one site's test data: `wN/tests.json`, and the matrix of all sites."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Literal, NamedTuple

import msgspec

from degan.storage.runs.lines import read_object
from degan.storage.runs.metrics import Better
from degan.storage.runs.values import Count, Value
from degan.utils.atomic import write_atomically
from degan.utils.structs import convert_or_none

FILE = "tests.json"

Name = Annotated[str, msgspec.Meta(max_length=64)]
TestedModel = Literal["joint", "best", "given", "alone"]


class Estimate(msgspec.Struct, frozen=True):
    """A metric with its 95% interval, in which each patient counts once; None if the cases give no value.

    Attributes:
        doubt: why the interval is unreliable or missing.
    """

    value: Value | None
    low: Value | None = None
    high: Value | None = None
    better: Better = "higher"
    doubt: Annotated[str, msgspec.Meta(max_length=200)] = ""


class ModelTest(msgspec.Struct, frozen=True, kw_only=True):
    """One model on one site's test data.

    Attributes:
        owner: the seat that trained a lone model; "" for any other model.
        weights: the model's digest, as in `degan.storage.runs.provenance.Model`.
        seen: the number of cases that are left out, because the model was trained or validated on their patients.
        metrics: the first one ranks models.
    """

    model: TestedModel
    owner: Name = ""
    weights: Name
    step: Count
    cases: Count
    patients: Count
    seen: Count = 0
    metrics: Annotated[dict[Name, Estimate], msgspec.Meta(min_length=1)]

    @property
    def primary_metric(self) -> tuple[str, Estimate]:
        return next(iter(self.metrics.items()))

    def __str__(self) -> str:
        name, estimate = self.primary_metric
        model = f"the lone model of {self.owner}" if self.owner else f"the {self.model} model"
        if self.owner.isdecimal():
            model = f"the lone model of worker {self.owner}"
        value = "undefined" if estimate.value is None else f"{estimate.value:.4g}"
        interval = "" if estimate.low is None else f" (95% interval {estimate.low:.4g} to {estimate.high:.4g})"
        interval += f" ({estimate.doubt})" if estimate.doubt else ""
        seen = f"; {self.seen:,} cases that it has seen are left out" if self.seen else ""
        return f"{model}: {name} {value}{interval} on {self.cases:,} cases of {self.patients:,} patients{seen}"


class _Stored(msgspec.Struct, frozen=True):
    data_digest: str
    tests: list[ModelTest]


class CrossTestMatrix(NamedTuple):
    """The result of each lone model (trained on one site's data only) on each site's test data.

    Attributes:
        cells: by owner and site; a model that was not tested at a site has no cell.
        joint: the joint model's result, by site.
        conflicts: the owners whose model differed between sites. Only tests of the owner's version are kept.
    """

    metric: str
    better: Better
    owners: list[str]
    sites: list[str]
    cells: dict[tuple[str, str], ModelTest]
    joint: dict[str, ModelTest]
    conflicts: list[str]


def build_matrix(tests: Mapping[str, Sequence[ModelTest]]) -> CrossTestMatrix | None:
    """Build the matrix from each seat's tests; None without a lone model."""
    cells = {(one.owner, site): one for site, own in tests.items() for one in own if one.model == "alone"}
    if not cells:
        return None
    order = {site: number for number, site in enumerate(tests)}
    owners = sorted({owner for owner, _ in cells}, key=lambda owner: (order.get(owner, len(order)), owner))
    conflicts = [owner for owner in owners if len({one.weights for one in cells.values() if one.owner == owner}) > 1]
    metric, estimate = next(iter(cells.values())).primary_metric

    def is_current(one: ModelTest) -> bool:
        own = cells.get((one.owner, one.owner))
        return one.owner not in conflicts or (own is not None and one.weights == own.weights)

    return CrossTestMatrix(
        metric=metric,
        better=estimate.better,
        owners=owners,
        sites=[site for site, own in tests.items() if own],
        cells={key: one for key, one in cells.items() if is_current(one) and metric in one.metrics},
        joint={site: one for site, own in tests.items() for one in own if one.model == "joint"},
        conflicts=conflicts,
    )


def write(home: Path, data_digest: str, tests: Sequence[ModelTest]) -> None:
    """Write the tests into a worker's folder. Raises OSError."""
    write_atomically(home / FILE, msgspec.json.format(msgspec.json.encode(_Stored(data_digest, list(tests))), indent=1))


def read(home: Path, data_digest: str | None = None) -> list[ModelTest]:
    """Read the tests in a worker's folder; empty if the file is missing, damaged, or for a different `data_digest`."""
    stored = convert_or_none(read_object(home / FILE), _Stored)
    return stored.tests if stored and data_digest in (None, stored.data_digest) else []
