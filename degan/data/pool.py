"""All samples of a dataset in one pool, each with a digest. Folds and test-only sites split this pool again."""

import dataclasses
from collections.abc import Collection, Sequence

import msgspec
import numpy as np

from degan.data import history
from degan.data.base import Content, Source, sha256_of
from degan.data.custom.raw_contents import item_digests
from degan.data.data_set import DIGEST_DIGITS, DataSet, Reader
from degan.data.history import History, SampleRecord
from degan.data.holdout import can_have_copies, merge_groups
from degan.settings.schema.data import SITE_DATASETS, Data, RunData

# The number of samples that are read twice to detect random augmentation.
_PROBES = 16


@dataclasses.dataclass(frozen=True)
class SamplePool:
    """The samples of a dataset's training set, with their history.

    Attributes:
        record: the history, without test entries. None for a built-in dataset and for items that cannot be hashed.
        is_random: whether a sample changes between reads, so that its digest does not identify it.
    """

    whole: DataSet
    source: Source
    record: History | None
    is_random: bool

    @classmethod
    def from_all_parts(cls, read: Reader, data: Data) -> SamplePool:
        """Pool the training, validation and test sets of a site's data. Raises UsageError like `read`."""
        values = msgspec.structs.asdict(data)
        values.update(external=True)
        return cls.from_training_part(read(RunData(**values)), data)

    @classmethod
    def from_training_part(cls, whole: DataSet, data: Data) -> SamplePool:
        source, record = whole.read("train"), whole.history
        if record is not None:
            entries = [entry for entry in record.entries if not entry.is_test]
            record = msgspec.structs.replace(record, entries=entries, removed=[])
        elif data.name in SITE_DATASETS and (contents := _digests(source, range(len(source)))) is not None:
            entries = [SampleRecord(content, content, 0, False) for content in contents]
            record = History(digests=("",), classes=source.classes, channels=0, scales={}, entries=entries)
        probes = np.linspace(0, len(source) - 1, _PROBES).astype(int).tolist()
        return cls(whole, source, record, data.name == "own" and bool(_differs_between_reads(source, probes)))

    def has_rare_randomness(self) -> bool:
        """Like `is_random`, but reads every sample twice; also true if the samples are too large for that."""
        return _differs_between_reads(self.source, list(range(len(self.source)))) is not False

    @property
    def contents(self) -> list[str]:
        """The digest of each sample; its index if there is no history."""
        count = len(self.source)
        return list(map(str, range(count))) if self.record is None else self.record.training_contents(count)

    def is_among(self, known: Collection[str]) -> np.ndarray:
        """Return whether each sample, or a copy of its pixels, is among these digests: bool `(n,)`."""
        if self.record is None:
            return np.zeros(len(self.source), bool)
        return np.array([content in known for content in self.record.known_as(self.contents, known)], bool)

    def patients(self, joins_copies: bool = True) -> np.ndarray:
        """Return patient IDs from 0, int64 `(n,)`; the slices of a volume, and duplicates, also share an ID."""
        source, contents = self.source, self.contents
        # LEAF's writers and MovieLens's users appear in every split, so they are not treated as patients.
        has_groups = source.groups is not None and source.people is None
        group_ids = np.asarray(source.groups).tolist() if has_groups else range(len(source))
        names = [b"%d" % group_id for group_id in group_ids]
        if joins_copies and can_have_copies(contents):
            names = merge_groups(names, contents, set(names) if has_groups else ())
        return np.unique(names, return_inverse=True)[1]

    def with_parts(
        self, data: Data, train: Source, is_train: np.ndarray, is_test: np.ndarray, seen: Collection[str], parts: str
    ) -> DataSet:
        """Return the dataset with new splits and a matching history. A sample in neither split is left out.

        Args:
            train: the samples of `is_train`.
            seen: the digests of the samples that the initial weights were trained on.
            parts: a description of how the splits were chosen, for the user.
        """
        data_set, test = self.whole, self.source.subset(np.flatnonzero(is_test))

        def content() -> Content:
            return [*(self.source.content() if data_set.content is None else data_set.content()), is_train, is_test]

        record, changes = self.record, ""
        if record is not None:
            # The slices of a volume in an archive share one entry.
            stride = len(self.source) // len(record.entries)
            marked = zip(record.entries, is_train[::stride].tolist(), is_test[::stride].tolist(), strict=True)
            entries = [entry._replace(is_test=tested) for entry, trained, tested in marked if trained or tested]
            digests = (sha256_of(content())[:DIGEST_DIGITS],)
            record = msgspec.structs.replace(record, digests=digests, entries=entries, inherited=sorted(seen))
            record, changes = history.update_history(history.load_for_run(data), record)
        return dataclasses.replace(
            data_set,
            read=lambda part: train if part == "train" else test,
            parts=parts,
            content=content,
            digest="" if record is None else record.digests[-1],
            history=record,
            changes=changes,
        )


def _digests(source: Source, indices: Sequence[int]) -> list[str] | None:
    return item_digests((source.items([index])[0] for index in indices), len(indices))


def _differs_between_reads(source: Source, indices: list[int]) -> bool | None:
    """Whether a second read gives different items; None if the items cannot be hashed."""
    # One pass, because each pass starts from the same random state.
    digests = _digests(source, indices * 2)
    return None if digests is None else digests[: len(indices)] != digests[len(indices) :]
