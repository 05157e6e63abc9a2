"""Collects the guesses made while reading the data, and the settings that would replace them."""

import json
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from degan.data.dataset_summary import Unsettled
from degan.data.names import shown
from degan.settings import yaml_text
from degan.settings.schema.data import NONE, Data

# A column with fewer values holds categories, such as sex or scanner.
MIN_PATIENTS = 5
# The last word of a header such as `exam_id` or `RecordNo`, or a word for a person anywhere in it.
_ID_HEADER = re.compile(
    r"(?i:(?<![a-z])(?:u?id|no|nr|num|number)$|patient|subject|donor|person|participant)|(?<=[a-z])(?:U?ID|Id|No|Nr)$"
)
# A measurement repeats by chance, and may determine the label.
_MEASURE_HEADER = re.compile(r"(?i)(?<![a-z])(?:age|weight|height|bmi|score|grade|year|date)(?![a-z])")
# Codes such as `P017`. Fewer of them may name scanners or sites.
_CODE = re.compile(r"[A-Za-z]+[-_]?\d{2,}")
MIN_CODES = 20
# A longer value is truncated in a warning; `data.json` has it in full.
_MAX_CHARACTERS = 300


class Guesses:
    """The guesses made during one read of the data.

    Attributes:
        warnings: one sentence for each guess, with the setting that would confirm it.
    """

    def __init__(self) -> None:
        self.warnings: list[str] = []
        self._values: dict[str, list[Any]] = {}

    def note(self, guess: str, key: str, value: Any, otherwise: str = "") -> None:
        """Warn of a guess, and propose the value of `data.<key>` that confirms it.

        Args:
            otherwise: the clause that says what to write if the guess is wrong.
        """
        self.propose(key, value)
        self.warn(f"{guess}; to confirm, write {line(key, value)}{f'; {otherwise}' if otherwise else ''}")

    def require(self, problem: str, key: str, value: Any) -> None:
        """Like `note`, for a guess on which no run may train. `degan new` does not confirm it for the user."""
        self.warn(Unsettled(f"{problem}; to confirm, write {line(key, value)}"))

    def warn(self, text: str) -> None:
        """Add a warning, once."""
        if text not in self.warnings:
            self.warnings.append(text)

    def propose(self, key: str, value: Any) -> None:
        """Propose a value for `data.<key>`."""
        if value not in self._values.setdefault(key, []):
            self._values[key].append(value)

    @property
    def proposed(self) -> dict[str, Any]:
        """The proposed values by key, omitting keys for which two lists propose different values."""
        return {key: values[0] for key, values in self._values.items() if len(values) == 1}


def question_id_columns(
    columns: Mapping[str, Sequence[str]], labels: Sequence[int], data: Data, guesses: Guesses
) -> None:
    """Ask for `data.group_by` if the values of an unused column repeat like patient IDs.

    The question is `Unsettled` if the header is that of an ID, if the values are many codes, or if they determine one
    of several labels.

    Among the columns in which nearly every value has a single label, the one with the fewest values is proposed.

    Args:
        columns: each sample's value, by column header; "" for a missing value.
    """
    if not data.needs_patients:
        return
    repeating = []
    pure = {}
    certain = []
    for title, values in columns.items():
        if _MEASURE_HEADER.search(title):
            continue
        counts = Counter(filter(None, values))
        pairs = {(value, label) for value, label in zip(values, labels, strict=True) if value}
        repeats_labels = len(pairs) == len({label for _, label in pairs})
        repeated = sum(count for count in counts.values() if count > 1)
        if len(counts) >= MIN_PATIENTS and 10 * repeated >= len(values) and not repeats_labels:
            repeating.append(title)
            groups = sum(count > 1 for count in counts.values())
            if 10 * (len(pairs) - len(counts)) <= groups:
                pure[title] = len(counts)
            has_codes = len(counts) >= MIN_CODES and all(map(_CODE.fullmatch, counts))
            decides_label = title in pure and groups >= MIN_PATIENTS and len(set(labels)) > 1
            if _ID_HEADER.search(title) or has_codes or decides_label:
                certain.append(title)
    if not repeating:
        return

    likely = min(pure, key=pure.__getitem__, default=(certain or repeating)[0])
    if pure:
        guesses.propose("group_by", likely)
    text = (
        f"the values of {', '.join(map(shown, repeating))} repeat like patient IDs but are not used, so a patient may "
        f"be in two parts; write {line('group_by', likely)} if that names the patients, or {line('group_by', NONE)}"
    )
    guesses.warn(Unsettled(text) if certain else text)


def line(key: str, value: Any) -> str:
    """Format a data setting as the user would write it."""
    text = as_yaml(value)
    return f"data.{key}: {text if len(text) <= _MAX_CHARACTERS else f'{text[:_MAX_CHARACTERS]}...'}"


def as_yaml(value: Any) -> str:
    """Format a string, or a list or dict of strings, as one line of YAML."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {as_yaml(one)}" for key, one in value.items()) + "}"
    if isinstance(value, list):
        return f"[{', '.join(map(as_yaml, value))}]"
    is_unquoted = re.fullmatch(r"[^\W\d]\w*", value) and yaml_text.parse(value) == value
    return shown(value if is_unquoted else json.dumps(value, ensure_ascii=False))
