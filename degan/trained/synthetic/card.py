"""The dataset card: `README.md` with the header that Hugging Face reads.

The card is shared with the images. The only user text in it is the names of the classes and of the algorithm: no path,
address, site name or run name. It does not say which samples are near-copies, since that would identify them. A card
with a differential privacy guarantee has nothing that depends on the real images; the checks are only printed.
"""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from degan.features.privacy.cards import INHERITED, Guarantee
from degan.metrics import intervals
from degan.metrics.copies import CopyCount
from degan.storage.runs.environment import version_of
from degan.trained.synthetic.drawing import StoredGenerator
from degan.trained.synthetic.membership import MIN_PAIRS, Membership
from degan.trained.synthetic.reals import RealImages
from degan.trained.synthetic.usefulness import Utility

# Without metadata.csv among its files, `datasets` makes a ClassLabel of the folders, numbered as torchvision's.
_HEADER = """\
---
pretty_name: Synthetic images
task_categories:
- image-classification
tags:
- synthetic
configs:
- config_name: default
  data_files:
  - split: train
    path: "*/*{suffix}"
  drop_labels: false"""

_NO_GUARANTEE = (
    "**None of this is a privacy guarantee.** The checks below find some kinds of leakage; passing them does not make "
    "the images anonymous. Treat the set as derived from the training data."
)
_NOT_ON_CARD = "the following checks read the real images, so they have no guarantee and are not on the card:"
_ORDINALS = "second", "third", "fourth"
_NO_DATA = "The training data was not available when the set was written."


@dataclass
class DatasetCard:
    """The content of a dataset card; a check that has not run is None.

    Attributes:
        folders: the name of each class's folder.
        counts: by label, the number of images.
        guarantee: the generator's privacy guarantee, possibly inherited from its training data.
    """

    sampler: StoredGenerator
    seed: int
    folders: Sequence[str]
    suffix: str = ".png"
    counts: Counter[int] = field(default_factory=Counter)
    reals: RealImages | None = None
    copies: CopyCount | None = None
    membership: Membership | None = None
    utility: Utility | None = None
    guarantee: Guarantee | None = None

    def text(self, dataset: Path) -> str:
        """Render the card as Markdown; `dataset` is the folder with all other files."""
        header = [_HEADER.format(suffix=self.suffix)]
        sections = {"Classes": self._classes(), "How it was made": self._provenance()}
        source = "a private generator" if self.sampler.settings.has_epsilon else "a GAN"
        if self.guarantee is not None:
            header.append(self.guarantee.header_line(dataset))
            statement = f"**{self.guarantee.statement}**"
            sections["The guarantee"] = self.guarantee.dataset_paragraphs(not self.sampler.settings.has_epsilon)
        else:
            statement = _NO_GUARANTEE
            if self.sampler.likeness and self.sampler.truncation == 1:
                sections["Distance from real images"] = iter(["As the run has recorded it:", *self.sampler.likeness])
            sections |= {
                "Utility": self._utility(),
                "Copy check": self._copies(),
                "Membership test": self._membership(),
                "Not checked": self._not_checked(),
            }
        channels, height, width = self.sampler.written_shape
        kind = {1: "grey", 3: "colour"}.get(channels, f"{channels}-channel")
        blocks = [
            "\n".join([*header, "---"]),
            "# Synthetic images",
            f"{self.counts.total():,} {kind} images of {width} x {height} pixels, drawn from {source}.",
            *self._values(),
            statement,
        ]
        for title, paragraphs in sections.items():
            blocks += [f"## {title}", *paragraphs]
        return "\n\n".join(blocks) + "\n"

    def summary(self) -> list[str]:
        """Return one line for each check, for the terminal."""
        checks = {"utility": self._utility(), "copy check": self._copies(), "membership test": self._membership()}
        lines = [f"{name}: {next(paragraphs).replace('**', '')}" for name, paragraphs in checks.items()]
        if self.guarantee is None:
            return lines
        statement = f"guarantee: {self.guarantee.statement}"
        return [statement, _NOT_ON_CARD, *lines] if self.sampler.settings.has_epsilon else [statement, INHERITED]

    def _values(self) -> Iterator[str]:
        if (units := self.sampler.units) is not None:
            yield (
                f"The values are {units}; the training has clipped all others to it. Read them with "
                "`numpy.asarray(PIL.Image.open(FILE))` or, in colour, with a TIFF library. The default loader of "
                "`ImageFolder` clips values above 255, so the images turn white; for it, generate with `--8-bit`."
            )

    def _classes(self) -> Iterator[str]:
        names = self.sampler.classes or self.folders
        rows = ["| folder and label | class | `class_index` | images |", "| --- | --- | --- | --- |"]
        for label in sorted(self.counts, key=self.folders.__getitem__):
            rows.append(f"| {_code(self.folders[label])} | {_code(names[label])} | {label} | {self.counts[label]:,} |")
        yield "\n".join(rows)
        yield (
            "`metadata.csv` has a row for each image. Its `class_index` is the class's number in the training run; "
            "torchvision's `ImageFolder` and Hugging Face `datasets` number the folders in the order of this table."
        )

    def _provenance(self) -> Iterator[str]:
        settings = self.sampler.settings
        model = settings.gan.__struct_config__.tag
        workers = f"{settings.workers} worker{'s' if settings.workers > 1 else ''}"
        truncation = f", truncation {self.sampler.truncation:g}" if self.sampler.truncation != 1 else ""
        version = f"degan {version_of('degan') or ''}".rstrip()
        yield "\n".join(
            [
                f"* Generator: model `{model}`, {'conditional' if self.sampler.classes else 'without classes'}.",
                f"* Training: {_code(settings.mode.algorithm)} with {workers}, on the data `{settings.data.name}` "
                f"with the split `{settings.data.split.__struct_config__.tag}`.",
                f"* Samples: {self.sampler.origin}, seed {self.seed}{truncation}, by {version}.",
                "* Labels: the class that the generator was asked for. Nobody has reviewed them.",
            ]
        )

    def _utility(self) -> Iterator[str]:
        result = self.utility
        if result is None:
            requirement = "It needs two or more classes, and held-out real images of them."
            yield f"**Not measured.** {_NO_DATA if self.reals is None else requirement}"
            return

        yield (
            f"A small classifier trained on {result.samples:,} of these images gets **{result.synthetic.mean():.1%}** "
            f"of {len(result.labels):,} real held-out images right ({_interval(result.synthetic, result.patients)}); "
            f"trained on {result.real_images:,} real images it gets {result.real.mean():.1%} "
            f"({_interval(result.real, result.patients)}). The intervals cover the choice of held-out images only: "
            "other samples, such as those of `degan evaluate`, give another value."
        )
        rows = ["| class | trained on this set | trained on real images |", "| --- | --- | --- |"]
        for label in sorted(self.counts, key=self.folders.__getitem__):
            tested = result.labels == label
            cells = [
                f"{one[tested].mean():.1%}" if tested.any() else "not tested" for one in (result.synthetic, result.real)
            ]
            rows.append(f"| {_code(self.folders[label])} | {' | '.join(cells)} |")
        yield "\n".join(rows)

    def _copies(self) -> Iterator[str]:
        count = self.copies
        if count is None or self.reals is None:
            yield f"**Not checked.** {_NO_DATA} The set may contain copies of training images."
            return

        check = count.check
        yield describe_copies(count, is_filtered=not self.sampler.settings.has_epsilon)
        if memorised := sorted(count.memorised):
            yield (
                f"**The generator has memorised {', '.join(_code(self.folders[label]) for label in memorised)}.** Most "
                f"of its samples there are near-copies, so their threshold is {check.strict_threshold:.2f}. Those that "
                "pass may still be poor copies."
            )
        calibration = "There were too few different images to calibrate the threshold."
        if check.held_out:
            calibration = (
                f"The threshold is calibrated on {check.held_out:,} real images, each held out in turn, and flags "
                f"{check.held_out_flagged / check.held_out:.1%}. That only estimates the share of false alarms, so the "
                "two counts are compared by Fisher's exact test."
            )
        yield (
            f"Each sample was compared with {len(self.reals.training.labels):,} training images, in pixels and in "
            "band-pass features, at a size of at most 32 x 32, under flips, quarter turns and shifts of up to an "
            f"eighth of a side. It is a near-copy if its distance from the nearest one is below {check.threshold:.2f} "
            f"times that from the {_ORDINALS[check.rank - 2]} nearest. {calibration}"
        )

    def _membership(self) -> Iterator[str]:
        result = self.membership
        if result is None:
            requirement = (
                f"It needs {MIN_PAIRS} or more held-out patients (or images that name none) of trained classes."
            )
            yield f"**Not tested.** {_NO_DATA if self.reals is None else requirement}"
            return

        verdict = "This test finds no sign of which images were trained on."
        if result.is_detected:
            verdict = "**The samples reveal which images were trained on**, or the test set comes from another source."
        yield f"AUROC {result.auroc:.2f} (95% interval {result.low:.2f} to {result.high:.2f}; chance is 0.5). {verdict}"
        yield (
            f"The test tells {result.pairs:,} training images from as many held-out images of the same classes by "
            f"their distance from the nearest of {result.samples:,} samples. These were drawn for the test, with no "
            "copy dropped. To rule out a difference in source, hold out a random part of the training images."
        )

    def _not_checked(self) -> Iterator[str]:
        items = []
        if self.reals is None:
            items.append("The training images of any site.")
        elif self.reals.other_sites:
            bound = "" if self.sampler.settings.bus.max_workers is None else "at most "
            items.append(
                f"The images of the other sites ({bound}{self.reals.other_sites}). They have trained the generator "
                "too, and the set may contain copies of them. Only each site can check its own."
            )
        else:
            items.append(
                "Other sites' images that are not in this run's data, such as those behind pretrained weights."
            )
        if self.reals is not None and not self.reals.is_verified:
            items.append("That the real images are those of the training: the run records no digest of them.")
        items += [
            "Copies that are scaled, rotated by other angles or partial, such as burnt-in text.",
            "Stronger attacks, attacks with the generator's weights, and what the set reveals about a population.",
            "Whether the images are correct in their field, or fit for any decision about a person.",
        ]
        yield "\n".join(f"* {item}" for item in items)


def describe_copies(count: CopyCount, is_filtered: bool) -> str:
    flagged, checked = count.flagged.total(), count.checked.total()
    share = f"{flagged:,} of {checked:,} samples ({flagged / checked:.1%})"
    found = f"{share} are near-copies of training images"
    if not flagged:
        return f"{found}."
    if not count.is_finding:
        dropped = ", and dropped" if is_filtered else ""
        return f"No sign of copying: {share} were flagged{dropped}, no more than the check's false alarms explain."
    return f"{found}, and were dropped." if is_filtered else f"{found}, and **are in this set**."


def _interval(is_right: np.ndarray, patients: np.ndarray) -> str:
    bounds = intervals.mean_interval(is_right.astype(np.float64), patients)
    return "too few patients for an interval" if bounds is None else "95% interval {:.1%} to {:.1%}".format(*bounds)


def _code(text: str) -> str:
    """Format the user's text as a code span, so that it cannot become a link, a tag or a table cell."""
    fence = "`" * (max(map(len, re.findall("`+", text)), default=0) + 1)
    blank = " " if "`" in text or not text else ""
    return fence + blank + text.replace("|", "\\|") + blank + fence
