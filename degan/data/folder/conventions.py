"""The conventional names by which degan guesses what the settings do not say.

| guess | setting that replaces it |
| --- | --- |
| which folders are splits | `data.part_folders` |
| which files are masks | `data.masks` |
| the columns of a label list | `data.file_column`, `data.label_column`, `data.part_column`, `data.group_by` |
| whether the folders are patients, or the classes of a list | `data.label_column` |

Do not add rules or words here. The callers warn of each guess, and drop any guess that the data contradicts.
"""

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace

from degan.data.archives.member import on_disk
from degan.data.folder.image_format import ImageMetadata, hash_identifier
from degan.data.folder.tables import LabelTable
from degan.data.folder.tree import Folder, ImageFile, has_file_suffix, stem_of
from degan.data.names import shown
from degan.data.tables.headers import normalise_header

# --- splits ---------------------------------------------------------------------------------------

_FILLER_WORDS = r"(?:images?|imgs?|pictures?|pics?|photos?|data|dataset|set|split|part|samples?|seg)"
PART_WORDS = {
    "train": "train|training|trn",
    "test": "test|testing|tst",
    "valid": "val|valid|validate|validation|eval|evaluate|evaluation|dev|devel|development|hold[-_ ]?out|held[-_ ]?out",
}
_ROLES = {
    role: re.compile(rf"[\d\W_]*(?:{_FILLER_WORDS}[\W_]*)*(?:{words})(?:[\W_]*{_FILLER_WORDS})*[\W_]*\d*")
    for role, words in PART_WORDS.items()
}
# trainA is "train" and "A".
WORD_BOUNDARY = re.compile(r"[\W_]+|(?<=[a-z])(?=[A-Z])|(?<=[A-Za-z])(?=\d)")
# Names that could mean a split: a word for a split, or a long such word as a suffix, as in xtrain. "strain" and
# "contest" match too, so only siblings that match both patterns are ambiguous.
TRAIN_PATTERN, TEST_PATTERN = (
    re.compile(rf"(?:(?<![^\W\d_])(?:{words})|{long})(?![^\W\d_])")
    for words, long in (
        (PART_WORDS["train"], "train(?:ing)?"),
        (f"{PART_WORDS['test']}|{PART_WORDS['valid']}", "test(?:ing)?|valid(?:ation)?"),
    )
)
_PART_OF = {word: role for role, words in PART_WORDS.items() for word in words.split("|")} | {
    "tr": "train",
    "ts": "test",
}


def role(name: str) -> str | None:
    """Return the split that a folder name conventionally means: "train", "test", "valid" or None."""
    return next((role for role, words in _ROLES.items() if words.fullmatch(name.strip().casefold())), None)


def roles(folders: Sequence[Folder]) -> dict[str, str]:
    """Return the split that each sibling folder holds, by path; inferred from its name alone, or from a pair of names.

    `mnist_train` and `mnist_test` are a pair: each has one word for a split, and the rest of their names is the same.
    """
    parts = {folder.path: part for folder in folders if (part := role(folder.name))}
    pairs: dict[tuple[str, ...], dict[str, str]] = {}
    for folder in folders:
        words = [word.casefold() for word in WORD_BOUNDARY.split(folder.name) if word]
        named = [_PART_OF[word] for word in words if word in _PART_OF]
        if folder.path not in parts and len(named) == 1:
            rest = tuple("" if word in _PART_OF else word for word in words)
            pairs.setdefault(rest, {})[folder.path] = named[0]
    for pair in pairs.values():
        if {"train"} < set(pair.values()):
            parts |= pair
    return parts


# --- masks ----------------------------------------------------------------------------------------

_MASK_WORDS = "masks?|d?seg|segm|segs|segmentations?|labels?|gt|ground[-_ ]?truths?|annotations?|annot"
_IMAGE_WORDS = "images?|imaging|imgs?|scans?|volumes?|frames?|raw|orig|originals?|ct|mri?|t1|t1ce|t1[cnw]|t2[fw]?|flair"
_WORD_FOR_MASK = re.compile(
    rf"[\W_](?:{_MASK_WORDS})(?:[\W_]\d{{1,2}})?$|^(?:{_MASK_WORDS})(?![^\W_\d])|(?<=\d)(?:{_MASK_WORDS})$"
)
# nnU-Net numbers the channels of an image: _0000.
_WORD_FOR_IMAGE = re.compile(rf"[\W_](?:{_IMAGE_WORDS}|000\d)$|^(?:{_IMAGE_WORDS})(?![^\W_\d])")
_MASK_FOLDER, _IMAGE_FOLDER = (
    re.compile(rf"(?:.*[\W_])?(?:{words})(?:tr|ts|[\W_].*)?", re.IGNORECASE) for words in (_MASK_WORDS, _IMAGE_WORDS)
)
MASK_HINT = re.compile(
    r"mask|segm|label|anno|truth|trimap|manual|lesion|target|(?<![a-z])(?:segs?|gt|ann|rois?)(?![a-z])"
)
_REPRESENTATIVES = 3


def find_masks(
    folder: Folder, labels: Collection[str], is_flat: Callable[[ImageFile], bool | None]
) -> Iterator[ImageFile]:
    """Yield the masks below a folder.

        3.png, 3_mask.png           also mask_3.png, 3_mask_1.png, 3-seg.png, 3_gt.png; 3_t1.nii.gz, 3_seg.nii.gz
        images/3.png, masks/3.png   also labels/, annotations/, imagesTr/ and labelsTr/

    Such a file is a mask only if its image exists. If the names only hint at masks (3_lesion.png, or SegmentationClass/
    next to JPEGImages/), the masks must be flat (have few distinct values) and the other images must not be.

    Args:
        labels: the declared labels; a folder with such a name is a class.
        is_flat: returns whether an image has only a few distinct values, or None if it is unreadable.
    """
    files = folder.files
    folders = list(folder.folders)
    if any(map(_is_named_mask, files)):
        names = {name for file in files if not _is_named_mask(file) for name in _image_stems(file)}
        named = {file for file in files if _is_named_mask(file) and _mask_stem(file) in names}
        yield from (file for file in files if file in named)
        files = [file for file in files if file not in named]

    if candidates := [inner for inner in folders if _MASK_FOLDER.fullmatch(inner.name) and inner.name not in labels]:
        siblings = [inner for inner in folders if _IMAGE_FOLDER.fullmatch(inner.name) and inner not in candidates]
        names = {
            name for file in replace(folder, files=files, folders=siblings).all_images() for name in _image_stems(file)
        }
        for inner in candidates:
            if 2 * sum(_mask_stem(file) in names for file in inner.all_images()) > len(inner.all_images()):
                yield from inner.all_images()
                folders.remove(inner)

    def are_masks(hinted: list[ImageFile], images: list[ImageFile]) -> bool:
        kinds = ((hinted, True), (images, False))
        return bool(hinted and images) and all(
            is_flat(file) is flat for some, flat in kinds for file in representatives(some)
        )

    hinted = [file for file in files if MASK_HINT.search(_stem(file))]
    if hinted and are_masks(hinted, others := [file for file in files if not MASK_HINT.search(_stem(file))]):
        yield from hinted
        files = others

    if candidates := [
        inner for inner in folders if MASK_HINT.search(inner.name.casefold()) and inner.name not in labels
    ]:
        siblings = [inner for inner in folders if not MASK_HINT.search(inner.name.casefold())]
        images = replace(folder, files=files, folders=siblings).all_images()
        for inner in candidates:
            if are_masks(inner.all_images(), images):
                yield from inner.all_images()
                folders.remove(inner)

    for inner in folders:
        yield from find_masks(inner, labels, is_flat)


def representatives(files: list[ImageFile]) -> list[ImageFile]:
    """Return a few evenly spaced files as representatives of all."""
    return files[:: -(-len(files) // _REPRESENTATIVES)]


def _stem(file: ImageFile) -> str:
    return stem_of(file.path.rpartition("/")[2]).casefold()


def _is_named_mask(file: ImageFile) -> bool:
    return _WORD_FOR_MASK.search(_stem(file)) is not None


def _mask_stem(mask: ImageFile) -> str:
    """Return a mask's file stem without the word that marks it as a mask, such as `_seg`."""
    return _WORD_FOR_MASK.sub("", _stem(mask)).strip("_-. ")


def _image_stems(image: ImageFile) -> tuple[str, str]:
    """Return an image's file stem, with and without the word that marks it as an image, such as `_img`."""
    return _stem(image), _WORD_FOR_IMAGE.sub("", _stem(image)).strip("_-. ")


# --- columns --------------------------------------------------------------------------------------

# Column headers as normalised by `normalise_header`, the most reliable first.
FILE_HEADERS = ("filename", "filepath", "imagepath", "imagename", "imageid", "file", "image", "path", "id", "name")
LABEL_HEADERS = ("label", "labels", "classname", "class", "category", "target")
DIAGNOSIS_HEADERS = ("diagnosis", "dx", "finding", "findings", "findinglabels")
_PERSONS = ("patient", "patienten", "pat", "pt", "paciente", "subject", "subj", "participant", "person", "proband")
_ID_WORDS = ("id", "uid", "identifier", "number", "nummer", "num", "no", "nr", "code", "key", "pseudonym")
PATIENT_HEADERS = (
    *("patientid", "patient"),
    *(f"{start}{person}{key}" for start in ("", "anon") for person in _PERSONS for key in _ID_WORDS),
    *(f"id{person}" for person in _PERSONS),
    *("patientname", "pid", "mrn", "subject", "participant", "caseid", "case", "lesionid"),
)
SPLIT_HEADERS = ("split", "datasplit", "traintest", "traintestsplit", "partition")
# A column with one of these headers is the split column only if its values are names of splits.
MAYBE_SPLIT_HEADERS = ("set", "subset", "dataset", "datasets", "part", "phase", "usage", "fold")
# Boolean columns, with the splits that true and false mean.
FLAG_HEADERS = {
    **dict.fromkeys(("istrain", "istraining"), ("train", "test")),
    **dict.fromkeys(("istest", "istesting"), ("test", "train")),
    **dict.fromkeys(("isval", "isvalid", "isvalidation"), ("valid", "train")),
}
# Columns with these headers may hold row numbers instead of file names.
_VAGUE_FILE_HEADERS = ("id", "name")
_CAPTIONS = ("text", "caption", "captions", "prompt", "description")
KNOWN_HEADERS = {*FILE_HEADERS, *LABEL_HEADERS, *DIAGNOSIS_HEADERS, *PATIENT_HEADERS, *SPLIT_HEADERS}
YES, NO = ("1", "true", "yes"), ("0", "false", "no")


def file_columns(table: LabelTable, matches: Callable[[int], int], labels: Sequence[int]) -> list[int]:
    """Return the columns that may name the images or their folders, the best candidate first.

    Args:
        matches: returns how many distinct cells of a column name an image or a folder.
        labels: the columns that may hold the labels.
    """
    conventional = table.named(FILE_HEADERS)
    others = [column for column, title in enumerate(table.titles) if title and column not in (*conventional, *labels)]
    candidates = [column for column in conventional if matches(column)]

    # A number may match a file name by chance, so prefer a column with suffixes.
    def has_suffix(column: int) -> bool:
        return has_file_suffix(min(table.values(column)))

    if any(normalise_header(table.titles[column]) not in _VAGUE_FILE_HEADERS for column in candidates):
        return [max(candidates, key=has_suffix)]
    candidates += [column for column in others if matches(column)]
    return sorted(candidates, key=lambda column: (has_suffix(column), matches(column)), reverse=True)


def label_columns(table: LabelTable, reserved: Sequence[int | None], has_labels: bool) -> list[int]:
    """Return the columns that may hold the labels. More than one means that the list is ambiguous.

    Args:
        reserved: the columns of the files, the patients and the splits.
        has_labels: whether the name of the file says that one of its columns holds labels.
    """
    columns = table.named((*LABEL_HEADERS, *DIAGNOSIS_HEADERS))
    if (
        not columns
        and has_labels
        and not {*LABEL_HEADERS, *DIAGNOSIS_HEADERS}.intersection(map(normalise_header, table.titles))
    ):
        known = (*reserved, *table.named((*_CAPTIONS, *FILE_HEADERS, *PATIENT_HEADERS)))
        columns = [one for one, title in enumerate(table.titles) if title and one not in known and table.values(one)]

    # Columns that map one-to-one, such as a class name and its index, hold the same label.
    combinations = {tuple(row[column] for column in columns) for row in table.rows}
    is_same = all(len({one[position] for one in combinations}) == len(combinations) for position in range(len(columns)))
    return (
        columns[:1] if columns and is_same and normalise_header(table.titles[columns[0]]) in LABEL_HEADERS else columns
    )


def part_column(table: LabelTable, labels: int | None) -> int | None:
    """Find the split column by its header, or else by its values. `labels` is the user's label column."""

    def roles(column: int) -> set[str | None]:
        values = table.values(column)
        return set(map(role, values)) if len(values) <= 20 else {None}

    maybe = [one for one in table.named(MAYBE_SPLIT_HEADERS) if None not in roles(one) or "train" in roles(one)]
    flags = [
        one
        for one in table.named(list(FLAG_HEADERS))
        if all(value.casefold() in (*YES, *NO) for value in table.values(one))
        # Outside fastai's lists, is_valid is a quality flag, which is true for most images.
        and not (
            FLAG_HEADERS[normalise_header(table.titles[one])][0] == "valid"
            and 2 * sum(row[one].casefold() in YES for row in table.rows) > len(table.rows)
        )
    ]
    reserved = (labels, *table.named((*LABEL_HEADERS, *DIAGNOSIS_HEADERS)))
    others = (one for one in range(len(table.titles)) if one not in reserved)
    by_values = [one for one in others if {"train"} < roles(one) and None not in roles(one)]
    return next(iter([*table.named(SPLIT_HEADERS), *maybe, *flags, *by_values]), None)


# --- folders --------------------------------------------------------------------------------------

# The Brain Imaging Data Structure names the subject in every file name.
_BIDS = re.compile(r"(?:^|/)(sub-[A-Za-z0-9]+)(?:_[^/]*)?\.nii(?:\.gz)?$")


def subject(path: str) -> str:
    """Return the BIDS subject in a file name, such as sub-01; "" if there is none."""
    match = _BIDS.search(path)
    return match[1] if match else ""


def repeats_folders(classes: Sequence[Folder], folder: Folder) -> bool:
    """Whether a list's classes merely repeat the sub-folders, by name or number. The folder names are then kept."""
    folders = {frozenset(inner.all_images()): inner.name for inner in folder.filled if len(classes) > 1}
    names = [folders.get(frozenset(each.files)) for each in classes]
    return len(folders) == len(classes) and all(
        name is not None and (each.name == name or (each.name.isdecimal() and not re.search(r"\d", name)))
        for each, name in zip(classes, names, strict=True)
    )


def are_patients(
    folders: Sequence[Folder], scan: Callable[[list[ImageFile]], Mapping[ImageFile, ImageMetadata]]
) -> bool:
    """Whether each folder is named after its patient: by BIDS, or with the ID or the name in its headers."""
    if all(subject(file.path) == folder.name for folder in folders for file in folder.all_images()):
        return True
    if not all(file.names_patient for folder in folders for file in folder.all_images()):
        return False
    metadata = scan([file for folder in folders for file in folder.all_images()])
    for folder in filter(lambda folder: folder.has_images, folders):
        words = {hash_identifier(word) for word in (folder.name, *re.split(r"[\s_^]+", folder.name))} - {""}
        images = [file for file in folder.all_images() if metadata[file].identifiers]
        if any(metadata[file].identifiers[0] in words for file in images):
            continue
        family_name = images[0].reader.family_name if images and images[0].reader else None
        if family_name is None:
            return False
        with on_disk(folder.root / images[0].path, images[0].member) as path:
            name = _words(family_name(path))
        if not name or not name <= _words(folder.name):
            return False
    return True


def _words(name: str) -> set[str]:
    return set(re.findall(r"[^\W_]+", shown(name).casefold()))
