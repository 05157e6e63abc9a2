"""Determines each image's patient: from `data.group_by`, a list's column, DICOM's PatientID, or the BIDS subject.

Without `data.group_by`, an ID that all images share is ignored, and a guessed column must have plausible patient IDs.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from degan.data.folder import dicom, nifti, released_rules, tables
from degan.data.folder.check import ImageMetadata
from degan.data.folder.label_lists import ListColumn, named_use
from degan.data.folder.layout import FolderLayout, as_one_class
from degan.data.folder.tree import ImageFile
from degan.data.guesses import MIN_PATIENTS, Guesses, line, name_repeating
from degan.data.history import Rules
from degan.data.names import few, shown
from degan.errors import DataError
from degan.settings.schema.data import FOLDER, NONE, Data

# Placeholders that anonymisers write instead of an ID, which count as empty.
_NO_ID = ("anonymous", "anonymized", "anonymised", "anon", "unknown")
_HASHES_OF_NO_ID = {dicom.identifier(spell(word)) for word in _NO_ID for spell in (str.lower, str.title, str.upper)}


def with_folders(
    layout: FolderLayout,
    data: Data,
    scan: Callable[[list[ImageFile]], Mapping[ImageFile, ImageMetadata]],
    guesses: Guesses,
) -> FolderLayout:
    """Merge the layout into one class if its folders are patients; otherwise return it unchanged.

    Raises:
        UsageError: the folders are patients, and the label list is ambiguous.
    """
    if layout.tested is not None or data.label_column is not None or layout.lists.labels:
        return layout
    if not released_rules.are_patients(layout.classes, scan):
        return layout

    # A declared class is not a patient, nor is a folder with several patients, such as grade_1 with patient 1.
    if layout.rules == Rules.CURRENT:
        if {*data.class_names, *map(str, data.label_map)}.intersection(layout.names):
            return layout
        for folder in layout.classes:
            if len({facts.identifiers[0] for facts in scan(folder.all_images()).values() if facts.identifiers}) > 1:
                return layout
        if layout.lists.unclear:
            raise layout.lists.unclear[0].error

    guess = f"the folders {few(layout.names)} are assumed to be patients, so all images are one class"
    guesses.note(guess, "label_column", NONE, f"if they are classes, write {line('label_column', FOLDER)}")
    return as_one_class(layout)


class Patients:
    """Chooses the source of a folder's patient IDs, once.

    Args:
        labels: the labels of the training and test files.
        facts: the metadata of the DICOM files among them.

    Raises:
        DataError: `data.group_by` names nothing that the images have.
    """

    def __init__(
        self,
        labels: Mapping[ImageFile, int],
        layout: FolderLayout,
        facts: Mapping[ImageFile, ImageMetadata],
        data: Data,
        guesses: Guesses,
    ) -> None:
        self._layout = layout
        self._group_by = data.group_by
        self._guesses = guesses
        self._files = list(labels)
        self._facts = facts
        name = tables.plain(data.group_by or "patient")
        keywords = list(map(tables.plain, dicom.IDENTIFIERS))
        self._field = keywords.index(name) if name in keywords else 0 if name in released_rules.PATIENTS else None
        self._listed = dict(layout.lists.patients)
        self._empty = {""}
        if layout.is_first_release or data.group_by in (FOLDER, NONE):
            return

        if data.group_by is None:
            self._drop_placeholders()
        is_guessed = any([self._take(column) for column in layout.lists.guessed_patients])
        patients = self.of(self._files, facts)
        if data.group_by is not None and not any(patients):
            raise next(iter(layout.lists.errors), None) or DataError(
                f"data.group_by: {data.group_by!r} is neither a column of a label list nor a DICOM field of the "
                "images; set it to your column, to folder (one folder for each patient), or to none"
            )

        known = list(filter(None, patients))
        if data.group_by is None and (is_guessed or len(set(known)) == len(known)):
            columns: dict[str, dict[str, str]] = {}
            for column in layout.lists.others:
                columns.setdefault(column.title, {}).update(column.values)
            values = {title: [of_file.get(file.path, "") for file in labels] for title, of_file in columns.items()}
            name_repeating(values, list(labels.values()), guesses)

    def of(self, files: Sequence[ImageFile], facts: Mapping[ImageFile, ImageMetadata]) -> list[str]:
        """Return the patient of each file; "" if it is unknown."""
        if self._layout.is_first_release or self._group_by == NONE:
            return [""] * len(files)
        if self._group_by == FOLDER:
            return list(map(self._layout.folder_of, files))
        return [self._listed.get(file.path) or self._in_file(file, facts) for file in files]

    def named(self, files: Sequence[ImageFile], facts: Mapping[ImageFile, ImageMetadata]) -> list[str]:
        """Return the IDs from a standard column or PatientID, to detect leakage under another `data.group_by`."""
        listed = self._listed if self._group_by in (FOLDER, NONE) else {}
        ids = [
            listed.get(file.path) or (facts[file].identifiers[0] if file in facts and facts[file].identifiers else "")
            for file in files
        ]
        real = set(ids).difference([""], _NO_ID, _HASHES_OF_NO_ID)
        return [one if one in real and len(real) > 1 else "" for one in ids]

    def _in_file(self, file: ImageFile, facts: Mapping[ImageFile, ImageMetadata]) -> str:
        if self._field is not None and file in facts and (identifiers := facts[file].identifiers):
            # An anonymiser may blank the patient ID but keep the study and series IDs.
            return next((one for one in identifiers[self._field :] if one not in self._empty), "")
        return nifti.subject(file.path) if self._field == 0 else ""

    def _drop_placeholders(self) -> None:
        listed = set(self._listed.values())
        if len(listed) == 1 < len(self._listed):
            self._guesses.warn(f"the list gives all images one patient ({min(listed)}), so that column is not used")
            self._listed = {}
        self._listed = {path: patient for path, patient in self._listed.items() if patient not in _NO_ID}

        unlisted = [file for file in self._files if file in self._facts and file.path not in self._listed]
        headers = [identifiers for file in unlisted if (identifiers := self._facts[file].identifiers)]
        fields = [set(values) - {""} for values in zip(*headers, strict=True)]
        self._empty |= _HASHES_OF_NO_ID
        if len(headers) > 1 and len(fields[0]) == 1 and all(header[0] for header in headers) and not self._listed:
            self._empty.update(*(values for values in fields if len(values) == 1))
            key = next((key for key, values in zip(dicom.IDENTIFIERS, fields, strict=True) if len(values) > 1), NONE)
            guess = f"all DICOM files have one PatientID, so each {'file' if key == NONE else key} counts as a patient"
            self._guesses.note(guess, "group_by", key, "if a patient has several, name the patients in a label list")
        elif count := sum(header[0] in _HASHES_OF_NO_ID for header in headers):
            self._guesses.warn(
                f"{count:,} DICOM files have a PatientID such as Anonymous, so each of their studies counts as a "
                f"patient; with {line('group_by', 'PatientID')} they are all one"
            )

    def _take(self, column: ListColumn) -> bool:
        """Use a guessed patient ID column unless the data contradicts it, and return whether it is used."""
        values = set(column.values.values())
        title = f"the column {shown(column.title)} of {shown(column.path)}"
        if_it_is = f"if it names the patients, write {line('group_by', column.title)}"
        in_files = {self._in_file(file, self._facts) for file in self._files if file.path in column.values}
        has_own = bool(in_files) and "" not in in_files

        are_words = not any(character.isdigit() for value in values for character in value)
        if self._group_by is not None and has_own:
            return False
        if self._group_by is None and len(values) < (MIN_PATIENTS if are_words else 3):
            guess = f"{title} is not used as the patient ID, because it has only the values {few(sorted(values))}"
            self._guesses.note(guess, "group_by", self._key_of_files() if has_own else NONE, if_it_is)
            return False
        if has_own and 1 < len(in_files) < len(values):
            guess = f"{title} is not used as the patient ID, because the files themselves name fewer patients"
            self._guesses.note(guess, "group_by", self._key_of_files(), if_it_is)
            return False

        otherwise = f"if not, name another, or write {line('group_by', NONE)}"
        self._guesses.note(f"{title} is assumed to be the patient ID", "group_by", column.title, otherwise)
        self._listed = column.values | self._listed
        self._layout.lists.used[column.path].append(named_use("patients", column))
        return True

    def _key_of_files(self) -> str:
        """Return the `data.group_by` value that selects the patient IDs in the files' headers or names."""
        headers = [self._facts[file].identifiers for file in self._files if file in self._facts]
        for number, key in enumerate(dicom.IDENTIFIERS):
            if any(header and header[number] not in self._empty for header in headers):
                return key
        return "subject"
