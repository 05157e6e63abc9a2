"""A dataset: its splits, and the information from which its summary is built."""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

import numpy as np

from degan.data import contents
from degan.data.base import Content, Source, sha256_of
from degan.data.dataset_summary import DatasetSummary, LeftOut, Unsettled
from degan.data.history import History
from degan.data.names import shown
from degan.data.pixels import Scale
from degan.data.proportions import Proportions
from degan.errors import DataError
from degan.settings.schema.data import Data
from degan.utils.content_digests import PartName
from degan.utils.paths import expand

Part = Literal["train", "test"]
PARTS: tuple[Part, Part] = ("train", "test")

DIGEST_DIGITS = 16
NO_TEST_WARNING = "there are no test samples, so this worker trains without test metrics and without a verdict"


@dataclass(frozen=True)
class DataSet:
    """A dataset, as returned by a `Reader`.

    Attributes:
        read: returns the source of one split, so that a worker need not hold the other split's samples.
        parts, values, root, scales, left_out, warnings: as in the summary, `degan.data.dataset_summary.DatasetSummary`.
        sizes: as in the summary; None if the sources' images have the size of their files.
        proportions: those of the images, if the reader makes them square.
        content: returns the input of the digest; None for the class names, samples and labels. Checkpoints store the
            digest, so the content of a released dataset must never change.
        digest: the digest, if the history gives it; "" for that of `content`.
        history: what a run records about its samples; None for data that cannot grow.
        changes: how the data has changed since the run's last start; "" if it has not.
        valid: the validation set, or None. It is not in `content`, because the weights do not depend on it.
        proposed, in_folds: as in the summary.
        files: the number of files or volumes that hold the samples; None for one per sample.
        is_test_given: whether the data provides its test set; False if degan holds one out.
        lacks_test_by_choice: whether the user wants no test set, and so needs no warning.
        remarks: returns, for an evaluated model, the files that it may not get as in its training, by the reason.
    """

    read: Callable[[Part], Source]
    parts: str
    values: str
    root: Path | None = None
    scales: Mapping[str, Scale] = field(default_factory=dict)
    left_out: LeftOut = field(default_factory=LeftOut)
    warnings: Sequence[str] = ()
    sizes: tuple[tuple[int, int], ...] | None = None
    proportions: Proportions | None = None
    content: Callable[[], Content] | None = None
    digest: str = ""
    history: History | None = None
    changes: str = ""
    valid: Source | None = None
    proposed: Mapping[str, Any] = field(default_factory=dict)
    files: int | None = None
    is_test_given: bool = True
    in_folds: int = 0
    lacks_test_by_choice: bool = False
    remarks: Callable[[], LeftOut] = LeftOut
    _sources: dict[tuple[Part, int], Source] = field(default_factory=dict, init=False, repr=False, compare=False)

    def resized(self, part: Part, image_size: int) -> Source:
        """Return a split at an image size. All callers get the same source, and so share its decoded images."""
        if (part, image_size) not in self._sources:
            self._sources[part, image_size] = self.read(part).resized(image_size)
        return self._sources[part, image_size]

    def record(self, name: str, with_contents: bool = False) -> DatasetSummary:
        """Read both splits, and summarise them. Raises DataError if a split cannot be read.

        Args:
            with_contents: whether to compute `DatasetSummary.contents`, which may read a custom dataset's items.
        """
        train, test = self.read("train"), self.read("test")
        sources: dict[PartName, Source] = {"train": train, "test": test}
        if self.valid is not None:
            sources["valid"] = self.valid
        shape = train.sample_shape
        content = _content_of(train, test) if self.content is None else self.content()
        used = self.files or len(train) + len(test) + len(self.valid or ())
        most_lost = self.left_out.most_lost(used, are_masks_guessed="masks" in self.proposed)
        warnings = [
            *self.warnings,
            *([] if len(test) or self.lacks_test_by_choice else [NO_TEST_WARNING]),
            *filter(None, [most_lost]),
        ]
        return DatasetSummary(
            data=name,
            root="" if self.root is None else shown(self.root),
            classes=train.classes,
            train=_class_counts(train),
            test=_class_counts(test),
            valid=() if self.valid is None else _class_counts(self.valid),
            parts=self.parts,
            channels=shape[0] if train.is_image else None,
            sizes=self.sizes or (((shape[2], shape[1]),) if train.is_image else ()),
            fit="" if self.proportions is None else self.proportions.description,
            aspect=None if self.proportions is None else self.proportions.aspect,
            values=self.values,
            scales={kind: str(scale) for kind, scale in self.scales.items()},
            left_out=dict(self.left_out),
            warnings=tuple(map(str, warnings)),
            unsettled=tuple(str(one) for one in warnings if isinstance(one, Unsettled)),
            digest=self.digest or sha256_of(content)[:DIGEST_DIGITS],
            proposed=dict(self.proposed),
            most_lost=str(most_lost),
            in_folds=self.in_folds,
            contents=contents.of_sources(name, sources) if with_contents else None,
        )


Reader = Callable[[Data], DataSet]

_remembered: ContextVar[list[tuple[Data, DataSet]]] = ContextVar("remembered")


@contextlib.contextmanager
def reading_once() -> Iterator[None]:
    """A context in which this thread lists each folder once, and so does not notice changes to it or to its history."""
    with _remembered.set([]):
        yield


def remembered(read: Reader, data: Data) -> DataSet:
    """Return `read(data)`, or within `reading_once` an earlier result for equal settings."""
    known = _remembered.get([])
    for settings, data_set in known:
        if settings == data:
            return data_set
    data_set = read(data)
    known.append((data, data_set))
    return data_set


def load_part(read: Reader, data: Data, image_size: int, part: Part) -> Source:
    """Read one split at the model's image size."""
    return read(data).resized(part, image_size)


def root_of(data: Data, wanted: str) -> Path:
    """Return `data.root` with ~ expanded. If unset, raises DataError saying that `wanted` is needed."""
    if data.folder is None:
        raise DataError(f"data.root is not set; {data.name} needs {wanted}")
    return expand(data.folder, "data.root")


def _class_counts(source: Source) -> tuple[int, ...]:
    return tuple(np.bincount(source.labels, minlength=len(source.classes)).tolist())


def _content_of(train: Source, test: Source) -> Content:
    yield repr(list(train.classes)).encode()
    for source in (train, test):
        yield repr((len(source), *source.sample_shape)).encode()
        yield from source.content()
        yield source.labels
