"""Determines each image's patient: from `data.group_by`, a list's column, DICOM's PatientID, or the BIDS subject.

Without `data.group_by`, an ID that all images share is ignored, and a guessed column must have plausible patient IDs.
"""

from collections.abc import Callable, Mapping, Sequence

from degan.data.folder import conventions
from degan.data.folder.image_format import IDENTIFIERS, ImageMetadata, hash_identifier
from degan.data.folder.label_lists import ListColumn, format_use
from degan.data.folder.layout import FolderLayout, as_one_class
from degan.data.folder.tree import ImageFile
from degan.data.guesses import MIN_PATIENTS, Guesses, line, question_id_columns
from degan.data.names import few, shown
from degan.data.tables.headers import normalise_header
from degan.errors import DataError
from degan.settings.schema.data import FOLDER, NONE, Data

# Placeholders that anonymisers write instead of an ID, which count as empty.
_PLACEHOLDER_IDS = ("anonymous", "anonymized", "anonymised", "anon", "unknown")
_PLACEHOLDER_HASHES = {
    hash_identifier(spell(word)) for word in _PLACEHOLDER_IDS for spell in (str.lower, str.title, str.upper)
}


def merge_patient_folders(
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
    if not conventions.are_patients(layout.classes, scan):
        return layout

    # A declared class is not a patient, nor is a folder with several patients, such as grade_1 with patient 1.
    if {*data.class_names, *map(str, data.label_map)}.intersection(layout.names):
        return layout
    for folder in layout.classes:
        headers = scan(folder.all_images()).values()
        if len({metadata.identifiers[0] for metadata in headers if metadata.identifiers}) > 1:
            return layout
    if layout.lists.unclear:
        raise layout.lists.unclear[0].error

    guess = f"the folders {few(layout.names)} are assumed to be patients, so all images are one class"
    guesses.note(guess, "label_column", NONE, f"if they are classes, write {line('label_column', FOLDER)}")
    return as_one_class(layout, "patients")


class PatientResolver:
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
        self._metadata = facts
        name = normalise_header(data.group_by or "patient")
        keywords = list(map(normalise_header, IDENTIFIERS))
        self._field = keywords.index(name) if name in keywords else 0 if name in conventions.PATIENT_HEADERS else None
        self._listed_ids = dict(layout.lists.patients)
        self._empty_ids = {""}
        if data.group_by in (FOLDER, NONE):
            return

        if data.group_by is None:
            self._drop_placeholders()
        is_guessed = any([self._try_column(column) for column in layout.lists.guessed_patients])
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
            values = {title: [by_path.get(file.path, "") for file in labels] for title, by_path in columns.items()}
            question_id_columns(values, list(labels.values()), data, guesses)

    def of(self, files: Sequence[ImageFile], facts: Mapping[ImageFile, ImageMetadata]) -> list[str]:
        """Return the patient of each file; "" if it is unknown."""
        if self._group_by == NONE:
            return [""] * len(files)
        if self._group_by == FOLDER:
            return list(map(self._layout.folder_of, files))
        return [self._listed_ids.get(file.path) or self._id_in_file(file, facts) for file in files]

    def named(self, files: Sequence[ImageFile], facts: Mapping[ImageFile, ImageMetadata]) -> list[str]:
        """Return the IDs from a standard column or PatientID, to detect leakage under another `data.group_by`."""
        listed = self._listed_ids if self._group_by in (FOLDER, NONE) else {}
        ids = [
            listed.get(file.path) or (facts[file].identifiers[0] if file in facts and facts[file].identifiers else "")
            for file in files
        ]
        real = set(ids).difference([""], _PLACEHOLDER_IDS, _PLACEHOLDER_HASHES)
        return [one if one in real and len(real) > 1 else "" for one in ids]

    def _id_in_file(self, file: ImageFile, metadata: Mapping[ImageFile, ImageMetadata]) -> str:
        if self._field is not None and file in metadata and (identifiers := metadata[file].identifiers):
            # An anonymiser may blank the patient ID but keep the study and series IDs.
            return next((one for one in identifiers[self._field :] if one not in self._empty_ids), "")
        return conventions.subject(file.path) if self._field == 0 else ""

    def _drop_placeholders(self) -> None:
        listed = set(self._listed_ids.values())
        if len(listed) == 1 < len(self._listed_ids):
            self._guesses.warn(f"the list gives all images one patient ({min(listed)}), so that column is not used")
            self._listed_ids = {}
        self._listed_ids = {
            path: patient for path, patient in self._listed_ids.items() if patient not in _PLACEHOLDER_IDS
        }

        unlisted = [file for file in self._files if file in self._metadata and file.path not in self._listed_ids]
        headers = [identifiers for file in unlisted if (identifiers := self._metadata[file].identifiers)]
        fields = [set(values) - {""} for values in zip(*headers, strict=True)]
        self._empty_ids |= _PLACEHOLDER_HASHES
        if len(headers) > 1 and len(fields[0]) == 1 and all(header[0] for header in headers) and not self._listed_ids:
            self._empty_ids.update(*(values for values in fields if len(values) == 1))
            key = next((key for key, values in zip(IDENTIFIERS, fields, strict=True) if len(values) > 1), NONE)
            guess = f"all DICOM files have one PatientID, so each {'file' if key == NONE else key} counts as a patient"
            self._guesses.note(guess, "group_by", key, "if a patient has several, name the patients in a label list")
        elif count := sum(header[0] in _PLACEHOLDER_HASHES for header in headers):
            self._guesses.warn(
                f"{count:,} DICOM files have a PatientID such as Anonymous, so each of their studies counts as a "
                f"patient; with {line('group_by', 'PatientID')} they are all one"
            )

    def _try_column(self, column: ListColumn) -> bool:
        """Use a guessed patient ID column unless the data contradicts it, and return whether it is used."""
        values = set(column.values.values())
        title = f"the column {shown(column.title)} of {shown(column.path)}"
        fix = f"if it names the patients, write {line('group_by', column.title)}"
        in_files = {self._id_in_file(file, self._metadata) for file in self._files if file.path in column.values}
        files_have_ids = bool(in_files) and "" not in in_files

        are_words = not any(character.isdigit() for value in values for character in value)
        if self._group_by is not None and files_have_ids:
            return False
        if self._group_by is None and len(values) < (MIN_PATIENTS if are_words else 3):
            guess = f"{title} is not used as the patient ID, because it has only the values {few(sorted(values))}"
            self._guesses.note(guess, "group_by", self._group_by_for_files() if files_have_ids else NONE, fix)
            return False
        if files_have_ids and 1 < len(in_files) < len(values):
            guess = f"{title} is not used as the patient ID, because the files themselves name fewer patients"
            self._guesses.note(guess, "group_by", self._group_by_for_files(), fix)
            return False

        otherwise = f"if not, name another, or write {line('group_by', NONE)}"
        self._guesses.note(f"{title} is assumed to be the patient ID", "group_by", column.title, otherwise)
        self._listed_ids = column.values | self._listed_ids
        self._layout.lists.used[column.path].append(format_use("patients", column))
        return True

    def _group_by_for_files(self) -> str:
        """Return the `data.group_by` value that selects the patient IDs in the files' headers or names."""
        headers = [self._metadata[file].identifiers for file in self._files if file in self._metadata]
        for number, key in enumerate(IDENTIFIERS):
            if any(header and header[number] not in self._empty_ids for header in headers):
                return key
        return "subject"
