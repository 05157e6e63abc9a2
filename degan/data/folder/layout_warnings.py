"""One-sentence warnings about a folder that is readable, but probably not what the user intends."""

import os
import re
from collections.abc import Iterator

from degan.data.dataset_summary import DAMAGED, NO_PART, OUTSIDE_CLASSES, UNLISTED, LeftOut, Unsettled
from degan.data.discarded import GREYED, Discarded
from degan.data.folder.image_format import ImageMetadata
from degan.data.folder.label_lists import MISSING, SINGLE_CLASS, STYLEGAN_FOLDER
from degan.data.folder.layout import LABEL_TABLE, ONLY_OTHER_FILES, UNUSED_PART, FolderLayout
from degan.data.folder.packed import NESTED_ARCHIVE
from degan.data.folder.parts import AssignedSamples
from degan.data.folder.tree import BROKEN_LINK, Folder, ImageFile, heic_fix
from degan.data.generated import GENERATED
from degan.data.guesses import Guesses, line
from degan.data.names import few, shown
from degan.data.pixels import COLOUR, WIDE_KINDS, Scale, choose_scale
from degan.settings.schema.data import FOLDER, NONE, Data

# 8-bit images whose values span less than this are probably masks or labels.
_MIN_SPAN = 16
_FEW_FOLDERS = 4
# The name that StyleGAN's dataset_tool gives to an image.
STYLEGAN_IMAGE = re.compile(r"img[0-9]{8}\.")
# FFHQ has 01000/01234.png, and img2dataset 00001/000010234.jpg.
_IN_SHARD_FOLDER = re.compile(r"(?:^|/)(?:(\d\d)000/\1\d{3}|(\d{5})/\2\d{4})\.\w+$")
# The skip reasons that may mean a lost class or image, each with its warning.
_DATA_LOSS_WARNINGS = {
    ONLY_OTHER_FILES: "class folders have other files but no images",
    UNLISTED: "images have no label in the list of labels, and are left out",
    DAMAGED: "images are unreadable, and data.skip_unreadable leaves them out",
    MISSING: "images of the list of labels are missing",
    NO_PART: "images are not marked as train, val or test in the split column, and are left out",
}
_TABLE_REASONS = ("suffix .csv", "suffix .xlsx", "suffix .tsv", "suffix .xls", "suffix .ods")
# Files that hold no samples: annotations, documents and code. `packed` warns of archives.
_COMPANION = re.compile(
    r"suffix \.(?:bib|bval|bvec|cache|caption|cff|cfg|cls|csv|db|docx?|html?|ini|ipynb|jsonl?|lock|log|m|md|md5|ods|py"
    r"|msgpack|rst|sh|sha256|toml|tsv|txt|xlsx?|xml|ya?ml|bz2|gz|parquet|pq|tar|tgz|xz|zip)"
)
# A folder such as patient_07, sub-01, Case 3 or P0012.
_PATIENT_FOLDER = re.compile(
    r"(?:^|[\W_])(?:patient|pat|pt|subject|subj|sub|participant|person|proband|donor|case|p|id)[\W_]*\d", re.IGNORECASE
)
_LABEL_HINT = re.compile("label|diagnos|finding|befund|ground.?truth", re.IGNORECASE)


def class_warnings(layout: FolderLayout, parts: AssignedSamples, data: Data, left_out: LeftOut) -> Iterator[str]:
    """Yield warnings about the classes, and about what is left out."""
    yield from parts.assignment.warnings
    classes = parts.names
    inside = _subfolder_names(layout.classes[0])
    if len(inside) > 1 and len(layout.classes) == 1:
        only = layout.classes[0]
        place = f"the folder {shown(only.path)} in it" if only.root.is_dir() else str(only)
        subject = f"the only class {layout.names[0]} has its images in sub-folders ({few(inside)})"
        if data.label_column is None and all(map(is_shard_folder, only.filled)):
            yield (
                f"{subject}, which are read as shards; to confirm, write {line('label_column', NONE)}; if they are "
                f"classes, write {line('label_column', FOLDER)} and set data.root to {place}"
            )
        else:
            yield f"{subject}; if these are the classes, set data.root to {place}"

    for reason, problem in _DATA_LOSS_WARNINGS.items():
        if reason in left_out:
            count, example = left_out[reason]
            yield f"{count:,} {problem} ({example})"

    names = (os.path.basename(record.file.path) for record in parts.records)
    if all(map(STYLEGAN_FOLDER.fullmatch, classes)) and all(map(STYLEGAN_IMAGE.match, names)):
        yield f"{few(classes)} are folders of StyleGAN's dataset_tool, not classes; copy its dataset.json too"

    by_casefold = {name.casefold(): name for name in classes}
    if other := next((name for name in classes if by_casefold[name.casefold()] != name), None):
        yield (
            f"the classes {other} and {by_casefold[other.casefold()]} differ only in case; "
            "merge them if they are one class"
        )

    trained, tested = ({record.label for record in parts.of(is_test)} for is_test in (False, True))
    if tested and (untested := [name for label, name in enumerate(classes) if label in trained - tested]):
        yield f"no test images of {few(untested)}"
    if untrained := [name for label, name in enumerate(classes) if label in tested - trained]:
        yield f"only test images of {few(untrained)}"

    lacks_classes = layout.names == [SINGLE_CLASS] or len(layout.names) > len(parts.records) / 10
    tables = [left_out[reason][1] for reason in _TABLE_REASONS if reason in left_out]
    table = next((path for path in tables if lacks_classes or _LABEL_HINT.search(os.path.basename(path))), None)
    if table and not any(layout.lists.used.values()):
        yield f"{table} is not used; if it holds the labels, name it with data.label_file"


def skipped_warnings(left_out: LeftOut) -> Iterator[str]:
    """Warn of the skipped files that may be samples, unless `class_warnings` does."""
    skipped = [
        f"{count:,} {reason} ({example})"
        for reason, (count, example) in sorted(left_out.items(), key=lambda item: -item[1][0])
        if reason.startswith(("suffix ", OUTSIDE_CLASSES, UNUSED_PART, BROKEN_LINK, NESTED_ARCHIVE))
        and not _COMPANION.fullmatch(reason)
    ]
    if skipped:
        fix = heic_fix(left_out)
        yield f"files are left out: {few(skipped)}{fix}; if that is intended, add them to data.exclude"
    if GENERATED in left_out:
        count, example = left_out[GENERATED]
        yield (
            f"the files that degan generate has written into data.root are left out ({count:,}, such as {example}); "
            "to train on them, move or rename them; to silence this, add them to data.exclude"
        )


def is_shard_folder(folder: Folder) -> bool:
    """Whether each image's number continues that of the folder."""
    return bool(folder.files) and not folder.filled and all(_IN_SHARD_FOLDER.search(one.path) for one in folder.files)


def subfolder_warnings(layout: FolderLayout, parts: AssignedSamples, data: Data, guesses: Guesses) -> Iterator[str]:
    """Warn, in one line, of sub-folders of the classes that may be classes themselves, or patients."""
    patients = list(_patient_warnings(layout, parts, data))
    if any(isinstance(one, Unsettled) for one in patients):
        guesses.propose("group_by", FOLDER)
        yield from patients
        return
    first, *others = layout.classes
    inside = _subfolder_names(first)
    is_open = bool(others) and data.label_column is None
    is_settled = data.classes or data.label_map or data.archives == "classes" or data.group_by or data.is_external
    readings = (
        f"to confirm the classes, write {line('label_column', FOLDER)}; if the sub-folders are the classes, "
        f"{LABEL_TABLE}, with a row for each sub-folder's path"
    )
    if is_open and len(inside) > 1 and all(_subfolder_names(folder) == inside for folder in others):
        clauses = [f"the classes {few(layout.names)} all have the same sub-folders ({few(inside)})", readings]
        if layout.tested is None:
            example = line("part_folders", {"train": first.path, "test": others[-1].path})
            clauses.append(f"if the outer folders are parts, name them, as in {example}")
        yield "; ".join([*clauses, *patients])
    elif is_open and not is_settled and not any(parts.assignment.samples.patients) and (nested := _nested(layout)):
        subject = f"the folders {few(layout.names)} are read as the classes, not their sub-folders ({few(nested)})"
        patients = patients or [f"if they are patients, write {line('group_by', FOLDER)}"]
        yield "; ".join([subject, readings, *patients])
    else:
        yield from patients


def _nested(layout: FolderLayout) -> list[str]:
    """Return the paths of the classes' sub-folders if these could be classes too; else []."""

    def names(classes: list[Folder]) -> set[str]:
        return {inner.name for folder in classes for inner in folder.walk() if inner.files}

    if any(folder.files for folder in layout.classes) or not names(layout.tested or []) <= names(layout.classes):
        return []
    paths = [inner.path for folder in layout.classes for inner in folder.walk() if len(inner.files) > 1]
    return paths if len(paths) > len(layout.classes) else []


def _patient_warnings(layout: FolderLayout, parts: AssignedSamples, data: Data) -> Iterator[str]:
    """Warn of sub-folders that may be patients, and that span the training and test sets."""
    if data.group_by is not None or any(parts.assignment.samples.patients):
        return
    if layout.tested is not None and not layout.lists.labels:
        return
    trained, tested = ({layout.folder_of(one.file) for one in parts.of(is_test)} for is_test in (False, True))
    if not (trained & tested) - {""}:
        return

    folders = trained | tested
    text = (
        f"the images are in {len(folders):,} folders, and test images come from folders that are trained on; if each "
        f"folder is a patient, set {line('group_by', FOLDER)}"
    )
    if 2 * sum(bool(_PATIENT_FOLDER.search(name)) for name in folders) > len(folders) > len(parts.names):
        yield Unsettled(f"{text}, or else {line('group_by', NONE)}")
    elif data.label_column != NONE and not all(map(STYLEGAN_FOLDER.fullmatch, trained)):
        # Without labels these are the class folders. A small number of sub-folders more often means image types.
        min_folders = len(parts.names) if layout.lists.labels else max(len(parts.names), _FEW_FOLDERS)
        if len(trained) > min_folders:
            yield text


def file_warnings(files: dict[ImageFile, ImageMetadata], scales: dict[str, Scale]) -> Iterator[str]:
    """Yield warnings about the files, and about their values."""
    paths: dict[tuple[int, int], str] = {}
    if linked := [file for file in files if file.inode and paths.setdefault(file.place, file.path) != file.path]:
        first = shown(paths[linked[0].place])
        second = shown(linked[0].path)
        yield f"{len(linked):,} images are there under two names by links, as {first} and {second}"

    if animated := [file for file, metadata in files.items() if metadata.is_animation]:
        yield (
            f"{len(animated):,} files hold several images, of which only the first is used ({shown(animated[0].path)})"
        )

    decoded = [(file, metadata.kind, metadata.values) for file, metadata in files.items() if metadata.values]
    if decoded and all(values.is_constant for _, _, values in decoded):
        yield f"all {len(decoded):,} decoded images are constant: each has one value everywhere"

    if narrow := [values for _, kind, values in decoded if kind not in WIDE_KINDS]:
        low, high = min(values.low for values in narrow), max(values.high for values in narrow)
        if 0 < high - low < _MIN_SPAN:
            yield f"the 8-bit images have values from {low:g} to {high:g} of 0 to 255: are they masks or labels?"

    for kind, scale in ((kind, scales[kind]) for kind in WIDE_KINDS if kind in scales):
        wide = [(file, values) for file, file_kind, values in decoded if file_kind == kind]
        if dark := [
            (file, values) for file, values in wide if _has_smaller_range(kind, values.low, values.high, scale)
        ]:
            file, values = dark[0]
            yield (
                f"{kind} of mixed ranges: all are scaled by {scale}, but {len(dark):,} of {len(wide):,} images hold "
                f"values of a smaller range ({shown(file.path)}: {values.low:g} to {values.high:g})"
            )


def loss_warnings(files: dict[ImageFile, ImageMetadata], channels: int) -> Iterator[str]:
    """Warn of what the samples lack of their files."""
    discarded = Discarded()
    for file, metadata in files.items():
        is_greyed = metadata.kind == COLOUR and channels == 1 and not (metadata.values and metadata.values.looks_grey)
        discarded.add(file.path, [*metadata.losses, *([GREYED] if is_greyed else [])])
    return discarded.warnings()


def _subfolder_names(folder: Folder) -> list[str]:
    """Return the printable names of the sub-folders with images; [] if the folder also has images directly."""
    return [] if folder.files else [shown(inner.name) for inner in folder.filled]


def _has_smaller_range(kind: str, low: float, high: float, scale: Scale) -> bool:
    """Whether an image on its own would get a smaller standard range, in which it would look very different."""
    image_scale = choose_scale(kind, low, high)
    return image_scale != scale and image_scale.is_usual and 0 < _MIN_SPAN * (high - low) <= scale.high - scale.low
