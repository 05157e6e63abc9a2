"""The summary of a dataset, for the log, the dry run, the doctor, checkpoints and the report."""

from typing import Any

import msgspec

from degan.data.names import shown
from degan.utils.content_digests import ContentDigests

# Beyond these counts, classes are summarised as a range, and reasons as a total.
_MAX_NAMES = 20
_MAX_REASONS = 8
# The only class of a dataset whose labels are not read.
UNLABELLED = "all samples"

# Reasons to leave out an image.
MASK = "mask of an image"
UNDECLARED = "image of a label that is not in data.classes"
OUTSIDE_CLASSES = "image outside of a class folder"
UNLISTED = "image without a label"
NO_PART = "image without train, val or test in the split column"
UNREADABLE = "DICOM or NIfTI file that cannot be read"
DAMAGED = "unreadable image"
# The reasons that mean unintended data loss, each with its fix. Masks count only if they were guessed.
LOSSES = {
    UNDECLARED: "map their labels to classes, or to null, with data.label_map",
    OUTSIDE_CLASSES: (
        "sort them into class folders, or list them in data.exclude; data.label_column: none uses them all"
    ),
    UNLISTED: "add them to the label list, or list them in data.exclude",
    NO_PART: "assign them to a part, list them in data.exclude, or set data.part_column: none",
    MASK: "confirm or correct that guess with data.masks",
    UNREADABLE: "replace them, or list them in data.exclude",
}
# No setting selects the images that remain after these losses.
_ACCIDENTS = (OUTSIDE_CLASSES, NO_PART, UNREADABLE)


class Unsettled(str):
    """A warning with which no training starts (`degan.data.readiness`). It names the setting that settles it."""

    __slots__ = ()


class LeftOut(dict[str, tuple[int, str]]):
    """For each reason, the number of skipped entries and the path of the first one."""

    def add(self, reason: str, *paths: str) -> None:
        """Count the entries at these paths."""
        if paths:
            count, example = self.get(reason) or (0, shown(paths[0]))
            self[reason] = count + len(paths), example

    def as_remarks(self) -> list[str]:
        """Format each entry as `a.png and 2 more: REASON`."""
        return [
            example + (f" and {count - 1:,} more" if count > 1 else "") + f": {reason}"
            for reason, (count, example) in self.items()
        ]

    def most_lost(self, used: int, are_masks_guessed: bool) -> str:
        """Return a warning with a fix if more than `used` images were skipped unintentionally; else ""."""
        lost = {
            reason: self[reason][0] for reason in LOSSES if reason in self and (reason != MASK or are_masks_guessed)
        }
        if sum(lost.values()) <= used:
            return ""
        reason = max(lost, key=lost.__getitem__)
        count = sum(lost.values())
        text = (
            f"most images are left out, {count:,} of {count + used:,} ({reason}: {self[reason][1]}); {LOSSES[reason]}"
        )
        return Unsettled(text) if reason in _ACCIDENTS else text


class DatasetSummary(msgspec.Struct, frozen=True, kw_only=True):
    """The summary of a dataset.

    Attributes:
        data: the dataset's name (`data.name`).
        root: the data's folder; "" if there is none.
        classes: names, in label order.
        train, test: number of samples of each class in each split.
        valid: the same for the validation set; empty if there is none.
        parts: a description of how the splits were determined.
        channels: the samples' channels; None for points.
        sizes: (width, height) of the smallest and the largest image by area, or the only size; empty for points.
        fit, aspect: the `description` and the `aspect` of `degan.data.proportions.Proportions`.
        values: how values are scaled to -1..1.
        scales: the range of each kind of value with more than 8 bits; other hosts' data may have different ones.
        left_out: as in `LeftOut`.
        warnings: probable mistakes, one sentence each.
        unsettled: those of the warnings that are `Unsettled`; they are not stored.
        digest: 16 hex digits over the names and sampled content, or all content; equal for two copies of the data.
            Of a custom dataset it covers only the sizes and labels.
        proposed: the data settings, by key, that would replace the guesses made while reading.
        most_lost: the result of `LeftOut.most_lost`; it is also among the warnings.
        in_folds: with `data.folds`, the number of samples in all folds together.
        contents: the digests by content; None if they were not computed. They have their own file.
    """

    data: str
    root: str = ""
    classes: tuple[str, ...] = ()
    train: tuple[int, ...] = ()
    test: tuple[int, ...] = ()
    valid: tuple[int, ...] = ()
    parts: str = ""
    channels: int | None = None
    sizes: tuple[tuple[int, int], ...] = ()
    fit: str = ""
    aspect: float | None = None
    values: str = ""
    scales: dict[str, str] = {}
    left_out: dict[str, tuple[int, str]] = {}
    warnings: tuple[str, ...] = ()
    unsettled: tuple[str, ...] = ()
    digest: str = ""
    proposed: dict[str, Any] = {}
    most_lost: str = ""
    in_folds: int = 0
    contents: ContentDigests | None = None

    @property
    def shown_digest(self) -> str:
        """A digest that depends on the content, for the user."""
        return str(self.contents or self.digest) if self.data == "own" else self.digest

    def summary(self) -> str:
        """Describe the data in one clause."""
        where = f" in {self.root}" if self.root else ""
        valid = f", {sum(self.valid):,} validation" if self.valid else ""
        counts = f"{sum(self.train):,} training{valid} and {sum(self.test):,} test samples"
        classes = "" if self.classes == (UNLABELLED,) else f" in {_pluralise(len(self.classes), 'class', 'classes')}"
        return f"{self.data}{where}: {counts}{classes}"

    def as_json(self) -> str:
        optional = ("valid", "fit", "aspect", "proposed", "most_lost", "in_folds")
        fields = {name: value for name, value in msgspec.structs.asdict(self).items() if value or name not in optional}
        del fields["contents"], fields["unsettled"]
        return msgspec.json.format(msgspec.json.encode(fields), indent=1).decode()

    def details(self) -> list[str]:
        """Describe the splits, classes, sizes, values and skipped files, one line each; without the warnings."""
        lines = [f"parts: {self.parts}", *([] if self.classes == (UNLABELLED,) else [self._format_classes()])]
        if self.sizes:
            sizes = " to ".join(f"{width} x {height}" for width, height in dict.fromkeys(self.sizes))
            lines.append(f"{_pluralise(self.channels or 0, 'channel', 'channels')}, {sizes} pixels")
        if self.fit:
            lines.append(self.fit)
        lines.append(f"values: {self.values}")
        if self.left_out:
            lines.append(f"left out: {self._format_left_out()}")
        return lines

    def lines(self, shows_details: bool = True) -> list[str]:
        """Format the summary, the details and the warnings as log lines."""
        texts = [f"{self.summary()} (digest {self.shown_digest})", *(self.details() if shows_details else ())]
        return [f"data: {text}" for text in texts] + [f"data: warning: {text}" for text in self.warnings]

    def _format_classes(self) -> str:
        counts = list(zip(self.classes, self.train, self.test, strict=True))
        if len(counts) <= _MAX_NAMES:
            return "classes (training + test): " + ", ".join(f"{name} {a} + {b}" for name, a, b in counts)
        smallest, largest = (f"{function(self.train)} + {function(self.test)}" for function in (min, max))
        return f"classes (training + test): {len(counts)}, of {smallest} to {largest} samples each"

    def _format_left_out(self) -> str:
        reasons = sorted(self.left_out.items(), key=lambda item: -item[1][0])
        entries = [f"{count:,} {reason} ({example})" for reason, (count, example) in reasons[:_MAX_REASONS]]
        rest = sum(count for _, (count, _) in reasons[_MAX_REASONS:])
        return ", ".join([*entries, *([f"{rest:,} for other reasons"] if rest else [])])


def _pluralise(count: int, singular: str, plural: str) -> str:
    return f"{count:,} {singular if count == 1 else plural}"
