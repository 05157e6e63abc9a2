"""Lists the samples of an image folder, and gives each its label, patient and split."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from degan.data.dataset_summary import DAMAGED, UNREADABLE, LeftOut, Unsettled
from degan.data.folder import ambiguities, header_rules, layout, layout_warnings, packed
from degan.data.folder.check import SKIP_UNREADABLE, ImageScanner
from degan.data.folder.image_format import ImageFormat
from degan.data.folder.parts import AssignedSamples, LabelledFiles, PartAssigner, label
from degan.data.folder.patients import PatientResolver, merge_patient_folders
from degan.data.folder.reading import Reading
from degan.data.folder.tree import heic_fix, is_label_list, skip_reason
from degan.data.guesses import Guesses
from degan.data.history import Binding, History
from degan.data.holdout import EMPTY_HOLDOUT_HINT
from degan.data.names import few, shown
from degan.data.train_test import Past
from degan.errors import DataError
from degan.settings.schema.data import Data, Own


class Listing(NamedTuple):
    """The samples of a folder.

    Attributes:
        parts: the training and test samples.
        valid: the samples of the validation set that the data provides.
        scanner: has the metadata of their files.
        files: the number of files in all splits.
        is_test_given: as in `degan.data.data_set.DataSet`.
        binding: set if the samples come from the run's history.
    """

    parts: AssignedSamples
    valid: AssignedSamples | None
    scanner: ImageScanner
    patients: PatientResolver
    left_out: LeftOut
    guesses: Guesses
    warnings: list[str]
    files: int
    is_test_given: bool
    binding: Binding | None = None


def read(root: Path, formats: Sequence[ImageFormat], data: Data, past: Past, reading: Reading) -> Listing:
    """List a folder by its layout and its label lists. Raises UsageError like `degan.data.folder.source.folder`."""
    left_out = LeftOut()
    guesses = Guesses()
    tree = packed.read_root(root, formats, left_out, data, guesses)
    if unmatched := sorted(set(data.exclude).difference(*(each.excluded for each in tree.walk()))):
        guesses.warn(f"data.exclude: nothing matches {few(unmatched)}; correct it, or remove it")
    others = [path for each in tree.walk() for path in each.others]
    scanner = ImageScanner(root, tree.all_images(), reading)
    if data.skip_unreadable:
        damaged = scanner.unreadable(tree.all_images())
        left_out.add(DAMAGED, *(file.path for file in damaged))
        tree.remove(set(damaged))
    try:
        folder_layout = layout.find(tree, left_out, data, guesses)
        folder_layout = merge_patient_folders(folder_layout, data, scanner.check, guesses)
        folder_layout = ambiguities.resolve(folder_layout, tree, others, data, guesses)
        labelled = label(folder_layout, data, left_out)
    except DataError as error:
        if not tree.encoding_warning:
            raise
        raise DataError(f"{error}; a likely cause: {tree.encoding_warning}") from None
    _uncount_label_file(folder_layout, tree.root, others, left_out)

    skips_text = past.own is None or past.own.is_checked
    labelled = _drop_unreadable(labelled, scanner, left_out, guesses)
    headers = scanner.check([one.file for one in labelled.records if past.earlier or past.inherited or one.file.reader])
    labelled = header_rules.select(labelled, headers, data, skips_text, left_out)
    labels = {record.file: record.label for record in labelled.records}
    patient_ids = PatientResolver(labels, folder_layout, headers, data, guesses)
    assigner = PartAssigner(labelled, folder_layout, patient_ids, data, past)

    # Split once before duplicates are known, so that test files can be decoded the first time that they are opened.
    if labels.keys() - headers.keys():
        tested = assigner.divide(headers, LeftOut()).of(is_test=True)
        headers |= scanner.check(list(labels), [record.file for record in tested])
    parts = assigner.divide(headers, left_out)
    _refuse_empty_splits(root, parts, folder_layout, data, past.earlier, left_out)

    valid = None
    valid_warnings = []
    try:
        if labelled.valid:
            valid_files = list(dict.fromkeys(one.file for one in labelled.valid))
            metadata = scanner.check(valid_files, valid_files)
            labelled = header_rules.select_valid(labelled, headers | metadata, data, skips_text, left_out)
            metadata = {one.file: metadata[one.file] for one in labelled.valid}
            valid = assigner.validation_part(labelled.valid, metadata, parts, left_out)
            valid_warnings = valid.assignment.warnings
    except DataError as error:
        valid_warnings = [unused_validation(error)]

    warnings = [
        *guesses.warnings,
        *layout_warnings.class_warnings(folder_layout, parts, data, left_out),
        *layout_warnings.skipped_warnings(left_out),
        *valid_warnings,
        *layout_warnings.subfolder_warnings(folder_layout, parts, data, guesses),
    ]
    files = len({record.file for record in parts.records}) + len(labelled.valid)
    return Listing(parts, valid, scanner, patient_ids, left_out, guesses, warnings, files, labelled.is_test is not None)


def unused_validation(error: DataError) -> str:
    """The weights do not depend on the validation set, so a problem with it is only a warning."""
    return f"the validation part is not used: {error}"


def _refuse_empty_splits(
    root: Path,
    parts: AssignedSamples,
    found: layout.FolderLayout,
    data: Data,
    earlier: History | None,
    left_out: LeftOut,
) -> None:
    where = f"data.root: {shown(root)}"
    if all(parts.assignment.is_test):
        raise DataError(f"{where} leaves no images for training; mark some as train, or add some")
    if any(parts.assignment.is_test) or data.is_one_part:
        return
    if earlier and any(one.is_test for one in earlier.entries):
        raise DataError(f"{where} has none of the run's test images; restore them, or add new images")
    if isinstance(data.split, Own) or data.folds is not None:
        return
    if data.is_private:
        raise DataError(f"{where} leaves no images for testing; {EMPTY_HOLDOUT_HINT}")
    other = ", or set data.label_column: none if the folders are not classes" if len(found.classes) > 1 else ""
    raise DataError(
        f"{where} leaves no images for testing; give every class at least two images{other}{heic_fix(left_out)}"
    )


def _uncount_label_file(found: layout.FolderLayout, root: Path, others: Sequence[str], left_out: LeftOut) -> None:
    """Remove `data.label_file` from `left_out`, where the listing has counted it by its suffix."""
    for reason in {skip_reason(path) for path in found.lists.used if not is_label_list(path)}:
        counted = [path for path in others if skip_reason(path) == reason and not is_label_list(path)]
        unused = [path for path in counted if not found.lists.is_used(root, path)]
        if len(unused) < len(counted):
            left_out.pop(reason, None)
            left_out.add(reason, *unused)


def _drop_unreadable(
    labelled: LabelledFiles, scanner: ImageScanner, left_out: LeftOut, guesses: Guesses
) -> LabelledFiles:
    """Drop unreadable medical files if every class has ordinary images, so that a run on those alone can resume."""
    medical = [record.file for record in labelled.records if record.file.reader is not None]
    classes = {record.label for record in labelled.records}
    if classes != {record.label for record in labelled.records if record.file.reader is None}:
        return labelled
    try:
        scanner.check(medical)
    except DataError as error:
        failed = {file for file in medical if not scanner.is_scanned(file)}
        left_out.add(UNREADABLE, *(file.path for file in medical if file in failed))
        problem = str(error).removesuffix(f"; {SKIP_UNREADABLE}")
        guesses.warn(Unsettled(f"{len(failed):,} DICOM or NIfTI files are left out: {problem}; {SKIP_UNREADABLE}"))
        return labelled._replace(records=[record for record in labelled.records if record.file not in failed])
    return labelled
