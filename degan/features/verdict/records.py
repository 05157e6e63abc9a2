"""A worker's verdict: its accuracy or custom metric after training alone and together, on its held-out data."""

import json
from pathlib import Path
from typing import Annotated, Any, Literal

import msgspec

from degan.storage.runs.lines import read_object
from degan.storage.runs.values import Comparison, Count, Share, Value
from degan.utils.atomic import write_atomically
from degan.utils.structs import convert_or_none

# In a worker's folder.
FILE = "verdict.json"
# The name of the lone model (trained without peers) among the candidates for the personal model.
ALONE = "alone"


class OfClass(msgspec.Struct, frozen=True):
    """One class at a worker: its training and test sample counts, and its accuracies (None without test samples).

    `train` is None if degan does not read the training data, as with a script.
    """

    name: str
    train: Count | None
    test: Count
    alone: Share | None
    together: Share | None


class AtSite(msgspec.Struct, frozen=True):
    """A worker's lone and joint models on the test data of `worker`; None if the metric is undefined there."""

    worker: Count
    samples: Count
    alone: Value | None
    together: Value | None


class Personal(msgspec.Struct, frozen=True, omit_defaults=True):
    """The selection of a worker's personal model, and that model's test results.

    Attributes:
        chosen: the selected candidate.
        validation: each candidate's score on `cases` validation cases; None if it is undefined.
        why_not: why the choice is undecided.
        gain: this model compared with the lone model, on test samples like the worker's data; None if there are none.
        joint, of_joint: the joint model's score on the same samples, and its comparison with the lone one.
        decision: whether the data has shown which model is better; None if no evidence was asked for.
        cross_validated: the number of training patients that the choice has read as well.
        cross_validation: each candidate's score on these patients, like `validation`. The joint model and those made
            from it have trained on them, unless they are pretrained classifiers; the choice discounts their scores.
    """

    chosen: Annotated[str, msgspec.Meta(max_length=64)]
    validation: dict[str, Value | None] = {}
    cases: Count = 0
    why_not: str = ""
    gain: Comparison | None = None
    joint: Value | None = None
    of_joint: Comparison | None = None
    decision: Literal["decided", "undecided"] | None = None
    cross_validated: Count = 0
    cross_validation: dict[str, Value | None] = {}

    @property
    def is_lone_by_default(self) -> bool:
        """Whether the lone model was kept only because no other was ahead."""
        return self.decision is None and self.chosen == ALONE

    @property
    def is_undecided(self) -> bool:
        return self.decision == "undecided" or self.is_lone_by_default


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """What one worker has gained by training together.

    Attributes:
        step: the step of the model that was evaluated.
        why_not: why there is no verdict, and what to do about it; of the fields below, only `personal` may then be set.
        overall: the comparison on all test samples.
        own: the comparison on the classes that the worker trains on; None if these are all classes or none.
        batches: the number of batches (for a script, passes) of the lone training; None for a GAN.
        seeds: the number of training runs that each accuracy is averaged over.
        best_batches: when the lone model was best on validation data, in batches; None if its final state is used.
        sites: both models' results at each site, if all sites are on one machine.
        personal: only with `run.personal`, like the next two.
        unseen: the comparison on the classes that the worker does not train on; None if there are none.
        elsewhere: the comparison on the other sites' test samples, if all sites are on one machine.
        has_equal_shards: true if the workers hold random samples of one dataset, of equal size; else unset.
        foreign_files: the files with another site's data that the worker's script has read, if any.
    """

    step: Count
    why_not: str = ""
    overall: Comparison | None = None
    own: Comparison | None = None
    classes: list[OfClass] = []
    batches: Count | None = None
    seeds: Count = 1
    best_batches: Count | None = None
    sites: list[AtSite] = []
    personal: Personal | None = None
    unseen: Comparison | None = None
    elsewhere: Comparison | None = None
    has_equal_shards: bool | msgspec.UnsetType = msgspec.UNSET
    foreign_files: list[str] | msgspec.UnsetType = msgspec.UNSET

    def as_shared(self) -> Verdict:
        """The verdict as sent to a study's organiser: without per-class and per-site rows or validation scores."""
        personal = self.personal and msgspec.structs.replace(
            self.personal, validation={}, cases=0, of_joint=None, cross_validated=0, cross_validation={}
        )
        return msgspec.structs.replace(
            self, classes=[], sites=[], personal=personal, elsewhere=None, foreign_files=msgspec.UNSET
        )


def write(home: Path, verdict: Verdict) -> None:
    """Write the verdict into a worker's folder, atomically. Raises OSError."""
    write_atomically(home / FILE, json.dumps(msgspec.to_builtins(verdict), indent=1) + "\n")


def read(home: Path) -> Verdict | None:
    """The verdict in a worker's folder; None if it is missing or damaged."""
    return _parse(read_object(home / FILE))


def parse_all(stored: dict[int, dict[str, Any]]) -> dict[int, Verdict]:
    """Those of `Run.verdicts` that are not damaged, by worker."""
    return {worker: verdict for worker, one in stored.items() if (verdict := _parse(one))}


def _parse(stored: dict[str, Any]) -> Verdict | None:
    verdict = convert_or_none(stored, Verdict)
    return verdict if verdict and (verdict.overall or verdict.why_not) else None
