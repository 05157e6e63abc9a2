"""A page is a list of blocks. `templates/blocks.html` has a macro for each class, by its name.

A plain text is a note; `backticks` in it mark a command. All texts are escaped, except the charts.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, TypeAlias

from markupsafe import Markup

from degan.storage.runs.images import Picture


@dataclass(frozen=True)
class Heading:
    """The title of a section, or with level 3 of a part of it.

    Attributes:
        switch: the label for steps in the switch between steps and time beside the title; "" for no switch.
    """

    text: str
    level: int = 2
    switch: str = ""


@dataclass(frozen=True)
class Alert:
    """Things that have gone wrong, a sentence each."""

    lines: Sequence[str]


@dataclass(frozen=True)
class Code:
    """A text with its own lines, such as a log."""

    text: str


@dataclass(frozen=True)
class Files:
    """Links to files beside the page."""

    names: Sequence[str]


@dataclass(frozen=True)
class Cell:
    """A table's cell with more than a text.

    Attributes:
        line: the curve whose line stands before the text.
        before: an earlier value, which an arrow leads from.
        share: how strongly the cell is coloured, 0 to 1.
        span: the width of the cell in columns.
        tip: what a pointer shows.
        after: a remark behind the text.
        css: its classes in the style sheet.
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


Row: TypeAlias = Sequence[Cell | str]


@dataclass(frozen=True)
class Table:
    """Rows below their titles; without titles each row is a name and a text.

    Attributes:
        aside: a remark under the table.
        css: its classes in the style sheet.
    """

    head: Row
    rows: Sequence[Row]
    title: str = ""
    aside: str = ""
    css: str = ""

    @property
    def titles(self) -> list[str]:
        """The head as plain text."""
        return [one if isinstance(one, str) else ", ".join(filter(None, (one.text, one.after))) for one in self.head]


@dataclass(frozen=True)
class Figure:
    """A line chart with its words.

    Attributes:
        chart: over steps, or over an axis of its own.
        legend: (index, name, value) for each curve.
        by_time: the same curves over time; None where no times are known.
        floor: the value of the dashed line as text; "" where there is no floor.
        aside: a remark under the chart.
    """

    title: str
    chart: Markup
    legend: Sequence[tuple[int, str, str]] = ()
    by_time: Markup | None = None
    floor: str = ""
    aside: str = ""


@dataclass(frozen=True)
class Legend:
    """The legend that several figures share: (index, name, value) for each curve."""

    curves: Sequence[tuple[int, str, str]]


@dataclass(frozen=True)
class Shown:
    """A picture with its caption; `anchor` is unique in the page, and opens the picture."""

    picture: Picture
    anchor: str
    title: str
    remark: str = ""


@dataclass(frozen=True)
class Film:
    """Samples over the steps with a slider, which begins at the newest; beside them real samples.

    Attributes:
        empty: the text in place of the frames, where there are none.
    """

    frames: Sequence[Shown]
    reals: Shown | None
    aside: str
    empty: str = "No samples yet."


@dataclass(frozen=True)
class Status:
    """A run's state in one line.

    Attributes:
        name: running, finished, stopped or failed.
        why: the cause of a failure.
        share: of the steps that are done; None where the last step is not known.
        tone: of the assessment.
        faults: the words of a link to the faults; "" where there are none.
    """

    name: str
    why: str
    share: float | None
    steps: str
    time: str
    assessment: str
    tone: Literal["good", "plain", "doubt", "bad"]
    faults: str = ""


@dataclass(frozen=True)
class Grid:
    """Blocks side by side, as many as the screen has room for; `css` chooses their width."""

    blocks: Sequence[Block]
    css: str = ""


@dataclass(frozen=True)
class Fold:
    """Blocks that a click on the title shows."""

    title: str
    blocks: Sequence[Block]
    is_open: bool = False


# None is a block that this run does not have; it is left out.
Block: TypeAlias = (
    str | Heading | Alert | Code | Files | Table | Figure | Legend | Shown | Film | Status | Grid | Fold | None
)
