"""The building blocks of a page. `templates/blocks.html` has one macro for each class, with the same name.

A plain string is a note, in which `backticks` mark code. All text is escaped, except for charts.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from markupsafe import Markup

from degan.storage.runs.images import RunImage


@dataclass(frozen=True)
class Heading:
    """A section title, or with level 3 a subsection title.

    Attributes:
        switch: the label of the steps option in the steps/time toggle next to the title; "" for no toggle.
    """

    text: str
    level: int = 2
    switch: str = ""


@dataclass(frozen=True)
class Alert:
    """A list of problems, one sentence each; the `css` doubt gives it a milder colour."""

    lines: Sequence[str]
    css: str = ""


@dataclass(frozen=True)
class Code:
    """Preformatted text, such as a log."""

    text: str


@dataclass(frozen=True)
class Lead:
    """A sentence with the main result of what follows."""

    text: str


@dataclass(frozen=True)
class Files:
    names: Sequence[str]


@dataclass(frozen=True)
class Cell:
    """A table cell with styling.

    Attributes:
        line: the index of the curve whose swatch precedes the text.
        before: an earlier value, shown with an arrow to the text.
        share: the intensity of the background colour, 0 to 1.
        span: the width in columns.
        after: a remark after the text.
    """

    text: str
    line: int | None = None
    before: str | None = None
    is_strong: bool = False
    share: float | None = None
    span: int = 1
    tip: str = ""
    after: str = ""
    css: str = ""


type Row = Sequence[Cell | str]


@dataclass(frozen=True)
class Table:
    """A table. Without a header, each row is a name and a value.

    Attributes:
        aside: a note below the table.
    """

    head: Row
    rows: Sequence[Row]
    title: str = ""
    aside: str = ""
    css: str = ""

    @property
    def titles(self) -> list[str]:
        return [one if isinstance(one, str) else ", ".join(filter(None, (one.text, one.after))) for one in self.head]


@dataclass(frozen=True)
class Figure:
    """A chart with its title, legend and note.

    Attributes:
        chart: the SVG chart, over steps or another x axis.
        legend: (index, name, value) for each curve.
        by_time: the same curves over time; None if no times are known.
        floor: the value of the dashed baseline, as text; "" if there is none.
        aside: a remark under the chart.
        is_number: each curve has only one value, so a page shows the legend's numbers instead of the chart.
    """

    title: str
    chart: Markup
    legend: Sequence[tuple[int, str, str]] = ()
    by_time: Markup | None = None
    floor: str = ""
    aside: str = ""
    is_number: bool = False


@dataclass(frozen=True)
class Legend:
    """The legend that several figures share: (index, name, value) for each curve."""

    curves: Sequence[tuple[int, str, str]]


@dataclass(frozen=True)
class CaptionedImage:
    """An image with its caption. `anchor` is unique in the page."""

    image: RunImage
    anchor: str
    title: str
    remark: str = ""


@dataclass(frozen=True)
class SampleSlider:
    """Generated samples by step with a slider, which starts at the latest; real samples are shown beside them.

    Attributes:
        empty: the text to show if there are no frames.
    """

    frames: Sequence[CaptionedImage]
    reals: CaptionedImage | None
    aside: str
    empty: str = "No samples yet."

    @property
    def aspect(self) -> float:
        """The width of the images side by side, over their height."""
        shown = [*self.frames[-1:], *filter(None, [self.reals])]
        return max((one.image.aspect for one in shown), default=1.0) * (2 if self.reals else 1)


@dataclass(frozen=True)
class Status:
    """A run's state in one line.

    Attributes:
        name: starting, running, finished, stopped or failed.
        why: the workers that have dropped out, with the cause, and what follows for the others and the data.
        share: the fraction of completed steps; None if the total is unknown.
        tone: the colour of the assessment.
        faults: the text of the link to the faults; "" if there are none.
        without: the workers that have dropped out of a run that has continued: `without worker 2`; otherwise "".
        distance: the last distance and its floor, as far as the assessment lacks them.
    """

    name: str
    why: str
    share: float | None
    steps: str
    time: str
    assessment: str
    tone: Literal["good", "plain", "doubt", "bad"]
    faults: str = ""
    without: str = ""
    distance: str = ""

    @property
    def title(self) -> str:
        return f"{self.name.capitalize()} {self.without}".strip()

    @property
    def css(self) -> str:
        """A run that lacks a worker or some data does not get the colour of success."""
        return f"{self.name} doubt" if self.why and self.name != "failed" else self.name


@dataclass(frozen=True)
class Grid:
    """A responsive grid of blocks; `css` selects the column width."""

    blocks: Sequence[Block]
    css: str = ""


@dataclass(frozen=True)
class Fold:
    """A collapsible group of blocks."""

    title: str
    blocks: Sequence[Block]
    is_open: bool = False


# None stands for a block that this run does not have, and is skipped.
type Block = (
    str
    | Heading
    | Alert
    | Code
    | Lead
    | Files
    | Table
    | Figure
    | Legend
    | CaptionedImage
    | SampleSlider
    | Status
    | Grid
    | Fold
    | None
)
