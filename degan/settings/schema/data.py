"""The data that the workers train on, and how the workers share it.

To add a split: its struct here, and its place in the union of `Data.split`.
"""

from collections import Counter
from typing import Annotated, Literal

import msgspec

from degan.errors import DataError, SettingsError
from degan.settings.schema.base import AgreedIfSet, Natural, Positive, Private, Rate, Settings

# The datasets of points in the plane.
POINT_DATASETS = ("gaussian-ring", "gaussian-grid")
# The datasets that come from a site's own files; only these can be declared.
SITE_DATASETS = ("folder", "own")
# The settings that say how one site's files are read.
FILE_SETTINGS = (
    *("exclude", "skip_unreadable", "archives", "zip_encoding", "masks", "part_folders"),
    *("label_file", "file_column", "label_column", "part_column", "group_by"),
)
# The values of `label_column`, `part_column` and `group_by` that are not column names.
FOLDER, NONE = "folder", "none"

Fit = Literal["crop", "pad", "stretch"]
Text = Annotated[str, msgspec.Meta(min_length=1)]
Value = Annotated[float, msgspec.Meta(ge=-1e30, le=1e30)]


class Iid(Settings, frozen=True, tag_field="kind", tag="iid"):
    """Each worker holds a random n-th of the data."""


class Classes(Settings, frozen=True, tag_field="kind", tag="classes"):
    """Worker w holds the classes of `groups[w mod len(groups)]`; workers of one group split it.

    With more groups than workers, they are assigned in turn: of three groups, worker 0 of two holds the first and last.
    """

    groups: list[list[Natural]]
    """Lists of classes. Worker w holds the list at position w mod the number of lists; with fewer workers than lists,
    each holds several."""


class Dirichlet(Settings, frozen=True, tag_field="kind", tag="dirichlet"):
    """Per class, the workers' proportions are drawn from Dir(alpha); small alpha is very uneven."""

    alpha: Rate = 0.5
    """Concentration. A small value gives very uneven shards."""
    min_samples: Positive = 10
    """The split is drawn again until each worker has this many samples."""


class Shards(Settings, frozen=True, tag_field="kind", tag="shards"):
    """Sorted by label and cut into `per_worker` x n contiguous slices; each worker draws `per_worker`."""

    per_worker: Positive = 2
    """Contiguous slices per worker."""


class Fegan(Settings, frozen=True, tag_field="kind", tag="fegan"):
    """FeGAN's split: worker 0 holds all classes, worker r of n only int(ramp r / n) + 1, in uneven numbers.

    Without a value `magic_num`, the most samples that a worker takes of a class, is half the mean class size.
    """

    magic_num: Annotated[int, msgspec.Meta(ge=1, le=10**9)] | None = None
    """The most samples that a worker takes of one class. Without a value: half of the mean class. Shards are disjoint;
    samples that no worker takes are left out."""
    ramp: Annotated[int, msgspec.Meta(ge=1, le=10**6)] = 200
    """Worker r of n holds int(ramp r / n) + 1 random classes. Worker 0 holds all classes."""
    min_samples: Positive = 10
    """The split is drawn again until each worker has this many samples."""


class Mixed(Settings, frozen=True, tag_field="kind", tag="mixed"):
    """The fraction `even` is assigned at random, the rest in contiguous slices in label order."""

    even: Annotated[float, msgspec.Meta(ge=0, le=1)] = 0.5
    """Fraction of the samples that is assigned at random. The rest is cut in label order."""


class People(Settings, frozen=True, tag_field="kind", tag="people"):
    """By person: each writer of `femnist`, or user of `movielens`, is on one worker, with all samples."""


class All(Settings, frozen=True, tag_field="kind", tag="all"):
    """Each worker holds the whole dataset, which must be the same on every host."""


class Sample(Settings, frozen=True, tag_field="kind", tag="sample"):
    """Each worker holds a random fraction of the whole dataset. A sample may be on several workers, or on none.

    This is the "data dieting" of Toutouh, Hemberg and O'Reilly (arXiv 2004.04642).
    """

    fraction: Annotated[float, msgspec.Meta(gt=0, le=1)] = 0.25
    """Each worker's share of the dataset; at least one sample."""


class Own(Settings, frozen=True, tag_field="kind", tag="own"):
    """No split: a worker's shard is all the data at its `root`. For hosts that each hold their own data."""


class Data(Settings, frozen=True):
    """The data that the workers train on.

    `classes`, `channels`, `size`, `fit` and `window` declare the data of all sites. `root`, `label_map` and the
    settings from `exclude` to `group_by` say how one site's files map onto that, and may differ between workers.
    With the split `own` so may `batch_size`.
    """

    name: Literal[
        "digits",
        "mnist",
        "fashion-mnist",
        "cifar10",
        "femnist",
        "folder",
        "gaussian-ring",
        "gaussian-grid",
        "movielens",
        "own",
    ]
    """The dataset. `folder` reads class folders of images, `gaussian-ring` and `gaussian-grid` are points in the plane,
    `movielens` has ratings of films, `own` is a dataset from [custom code](own-code.md)."""
    root: Private[str | tuple[Text, ...] | None] = None
    """Folder, archive, or folder in an archive that holds the data on this host; see [Data](data.md) for the layouts.
    With the split `own`, a list gives [each worker its own folder](evaluation.md#simulating-sites-on-one-machine)."""
    download: Private[bool] = False
    """Download the dataset once, before the workers start, if it is missing."""
    split: Iid | Classes | Dirichlet | Shards | Fegan | Mixed | People | All | Sample | Own = Iid()
    """How the data is divided between the workers."""
    batch_size: Positive = 32
    """Batch size per worker. A smaller shard repeats its samples to fill one."""
    flip: AgreedIfSet[bool] = False
    """Mirror a random half of a GAN's training images from left to right. The generator learns the mirrored images too,
    which is wrong for text and for many scans."""
    num_workers: Private[Annotated[int, msgspec.Meta(ge=0, le=256)] | None] = None
    """Processes of each worker that read training batches ahead, as in a `DataLoader`; 0 for none. Every value gives
    the same batches and random augmentations, also after a resume. Without a value the worker reads the batches itself,
    and a dataset draws from the worker's own random generators."""
    prefetch_factor: Private[Annotated[int, msgspec.Meta(ge=1, le=256)] | None] = None
    """Batches that each of these processes reads ahead. Without a value: 2."""
    classes: AgreedIfSet[tuple[Text | int, ...]] = ()
    """The classes of all sites, in label order. A site holds any subset. Empty: inferred."""
    channels: AgreedIfSet[Literal[1, 3] | None] = None
    """`1` converts all images to grey, `3` to colour. Without a value: inferred."""
    size: AgreedIfSet[Annotated[int, msgspec.Meta(ge=4, le=1024)] | None] = None
    """Side of the square images, also of a custom dataset. Without a value: the model's `image_size`."""
    fit: AgreedIfSet[Fit] = "crop"
    """How [an image that is not square](data.md#images-that-are-not-square) becomes one: `crop` keeps its centre, `pad`
    adds black bars, and `stretch` resizes each side on its own."""
    aspect: AgreedIfSet[Annotated[float, msgspec.Meta(ge=0.01, le=100)] | None] = None
    """With `fit: stretch`, the width of generated images divided by their height, such as `1.5`. Without a value: that
    of the median image."""
    window: AgreedIfSet[tuple[Value, Value] | None] = None
    """The values that become black and white in images of more than 8 bits, such as `[-1000, 400]`."""
    plane: AgreedIfSet[Literal["axial", "coronal", "sagittal"] | None] = None
    """NIfTI volumes are cut in this [plane](data.md#orientation); slices of others are left out."""
    per_site: AgreedIfSet[tuple[Literal["window", "plane"], ...]] = ()
    """What the sites [may infer differently](data.md#declared-data), such as the range of 12-bit and 16-bit images."""
    extra_images: Private[
        tuple[Literal["localisers", "screens", "secondary_captures", "masks", "burned_in_text"], ...]
    ] = ()
    """Other [types of medical images](data.md#which-images-are-samples) to train on as well."""
    exclude: Private[tuple[Text, ...]] = ()
    """The [patterns](data.md#skipping-files) of files and folders not to read: `[scouts, '*_old.png']`."""
    skip_unreadable: Private[bool] = False
    """Leave out unreadable images, such as failed downloads, with a warning. Otherwise they stop the run."""
    archives: Private[Literal["shards", "classes"] | None] = None
    """What the archives in `root` are: `shards` of one dataset, or one for each of the `classes`. Images beside them
    are left out. Without a value: shards, with a warning [where that is ambiguous](data.md#ambiguous-layouts)."""
    zip_encoding: Private[Text | None] = None
    """The encoding of names in zip files that declare none: `gbk` (Chinese), `cp932` (Japanese), `cp866` (Russian), or
    another codec of Python. Without a value: UTF-8 or else `cp437`, with a warning."""
    masks: Private[tuple[Text, ...] | None] = None
    """Patterns of segmentation masks, which are not samples; `[]` for none. Without a value: guessed."""
    part_folders: Private[dict[Text, Text] | None] = None
    """The folders of the parts, relative to `root`: `{train: A, valid: B, test: C}`; `{}` if no folder is a part.
    Without a value: by their names."""
    label_file: Private[Text | None] = None
    """The label list, relative to `root`, if it is not called `labels.csv` or the like."""
    file_column: Private[Text | None] = None
    """The column that names the images or their folders, or that holds the images of a Parquet file or a WebDataset.
    Without a value: guessed."""
    label_column: Private[Text | None] = None
    """The column or key with the labels; `folder` for class folders, `none` for no labels."""
    part_column: Private[Text | None] = None
    """The column that says train, valid or test; `none` if there is none. Without a value: `split`."""
    group_by: Private[Text | None] = None
    """What identifies the patient, so that no patient is in two parts: a column of the label list, an array of the
    `.npz` file, `PatientID`, `StudyInstanceUID`, `SeriesInstanceUID`, `subject` (BIDS), `folder` or `none`. Without a
    value: a column `patient_id`, or `PatientID`. For a custom dataset: an attribute, or a key of its items."""
    label_map: Private[dict[Text | int, Text | int | None]] = {}
    """This site's labels and their classes: `{Pneumonie: pneumonia}`. `null` leaves a label out."""
    validation: AgreedIfSet[Annotated[float, msgspec.Meta(ge=0, le=0.5)]] = 0.0
    """Share of the training data that is held out by patient for [choosing the best
    round](evaluation.md#the-best-round). Not used where the data has its own validation part."""
    train_on_all: AgreedIfSet[bool] = False
    """A GAN trains on [every image](data.md#training-on-every-image) of a folder: none is held out for testing or
    validation, whatever `validation` and the data's own parts say."""
    folds: AgreedIfSet[Annotated[int, msgspec.Meta(ge=2, le=1000)] | None] = None
    """The number of [folds by patient](evaluation.md#folds) for cross-validation."""
    fold: AgreedIfSet[Natural | None] = None
    """The fold that is the test part, from 0. Without a value: 0, if `folds` is set."""
    earlier_runs: Private[tuple[Text, ...]] = ()
    """This site's earlier run folders, in which it looks up the samples that [a given
    model](evaluation.md#a-given-model) was trained on. The folders beside the run's own are always searched."""

    @property
    def folder(self) -> str | None:
        """`root` as a single folder. Raises DataError: `root` is a list; see `Experiment.at_site`."""
        if isinstance(self.root, tuple):
            raise DataError(
                "data.root: lists a folder for each worker, but a single folder is needed here; add --set data.root=DIR"
            )
        return self.root

    @property
    def site_roots(self) -> tuple[str, ...]:
        """The folder of each worker, if `root` lists them; else empty."""
        return self.root if isinstance(self.root, tuple) else ()

    @property
    def is_external(self) -> bool:
        """Whether no model has trained on this data; all its samples are then read as the "train" split."""
        return False

    @property
    def is_one_part(self) -> bool:
        """Whether all samples are read as the "train" split."""
        return self.is_external or self.train_on_all

    @property
    def is_private(self) -> bool:
        """Whether one patient's assignment to the train or test set must not depend on the other patients."""
        return False

    @property
    def is_test_only(self) -> bool:
        """Whether its worker does not train, so that all samples are test samples."""
        return False

    @property
    def needs_patients(self) -> bool:
        """Whether a result depends on which images are one patient's."""
        return self.is_private or not self.train_on_all

    @property
    def class_names(self) -> tuple[str, ...]:
        """The declared classes, in label order; empty if they are inferred."""
        return tuple(map(str, self.classes))

    @property
    def is_declared(self) -> bool:
        """Whether the experiment declares its data. Sites may then hold different kinds of values."""
        return bool(self.classes or self.channels or self.window or self.per_site)

    def _check_declaration(self) -> None:
        datasets_by_key: dict[str, tuple[str, ...]]
        datasets_by_key = dict.fromkeys((*FILE_SETTINGS, "plane", "extra_images", "train_on_all"), SITE_DATASETS[:1])
        datasets_by_key |= dict.fromkeys(
            ("classes", "channels", "size", "window", "per_site", "label_map", "group_by"), SITE_DATASETS
        )
        datasets_by_key["label_column"] = SITE_DATASETS
        values = msgspec.structs.asdict(self)
        for key, names in datasets_by_key.items():
            if values[key] and self.name not in names:
                raise SettingsError(
                    f"data.{key}: applies only to data.name {' or '.join(names)}, not {self.name}; remove it"
                )

        if self.part_folders and not {"train"} <= self.part_folders.keys() <= {"train", "valid", "test"}:
            raise SettingsError(
                "data.part_folders: expected train, and perhaps valid and test, as in {train: A, test: B}"
            )
        try:
            b"a".decode(self.zip_encoding or "ascii")
        except LookupError, ValueError:
            raise SettingsError(
                f"data.zip_encoding: expected a code page such as gbk, cp932 or cp866, found {self.zip_encoding!r}"
            ) from None
        if self.archives == "classes" and self.label_column not in (None, FOLDER):
            raise SettingsError("data.archives: classes and data.label_column both decide the labels; remove one")
        if self.window and self.window[0] >= self.window[1]:
            raise SettingsError("data.window: expected [lowest, highest], such as [-1000, 400]; not centre and width")
        classes = self.class_names
        if repeated := [name for name, count in Counter(classes).items() if count > 1]:
            raise SettingsError(f"data.classes: {repeated[0]!r} is listed twice; remove one")
        for label, name in self.label_map.items():
            if classes and name is not None and str(name) not in classes:
                raise SettingsError(
                    f"data.label_map: {label!r} is mapped to {name!r}, which is not in data.classes "
                    f"({', '.join(classes)}); write YOUR_LABEL: CLASS"
                )

    def _check_fit(self) -> None:
        if self.fit != "crop" and self.name not in SITE_DATASETS:
            raise SettingsError(f"data.fit: applies only to data.name folder or own, not {self.name}; remove it")
        if self.fit != "crop" and self.name == "own" and not self.size:
            raise SettingsError("data.fit: a custom dataset's images are made square only by data.size; set that too")
        if self.aspect and self.fit != "stretch":
            raise SettingsError(f"data.aspect: applies only to data.fit: stretch, not {self.fit}; set it to null")

    def check(self, workers: int = 1) -> None:
        """Refuse a declaration or a split that does not fit the data.

        Raises:
            SettingsError: names the key.
        """
        self._check_declaration()
        self._check_fit()
        if self.prefetch_factor and not self.num_workers:
            raise SettingsError("data.prefetch_factor: only loader workers read ahead; set data.num_workers too")
        if isinstance(self.root, tuple) and not isinstance(self.split, Own):
            raise SettingsError("data.root: a list gives each worker its own data; set data.split.kind: own")
        if isinstance(self.root, tuple) and len(self.root) != workers:
            raise SettingsError(
                f"data.root: expected one folder for each of the {workers} workers, found {len(self.root)}; change the "
                "list, or peers"
            )
        if isinstance(self.split, People) and self.name not in ("femnist", "movielens"):
            raise SettingsError(f"data.split.kind: {self.name} has no user IDs; femnist and movielens do")
        if isinstance(self.split, Own) and self.name == "movielens":
            raise SettingsError("data.split.kind: own would number the films differently on each host; use people")
        if isinstance(self.split, Classes) and not (self.split.groups and all(self.split.groups)):
            raise SettingsError("data.split.groups: every group needs at least one class")


class RunData(Data, frozen=True):
    """The data as one run reads it. No file holds these settings; see `Experiment.of_run`.

    Attributes:
        history: the folder of the run, or of one of its workers. Its images keep their part, training or test, and it
            keeps the weights of `init_from`.
        ancestor: the same of the run that `init_from` names; used until this run has a history.
        roots: the list of which `root` is one.
        external, private: as `is_external` and `is_private`.
        test_only: as `is_test_only`.
        is_outside: whether `run.test_sites` lists the worker, so that no model has trained on this data.
        preprocessing: as JSON, the preprocessing of the model that is evaluated on this data; it scales the images.
    """

    history: str = ""
    ancestor: str = ""
    roots: tuple[str, ...] = ()
    external: bool = False
    private: bool = False
    test_only: bool = False
    is_outside: bool = False
    preprocessing: str = ""

    @property
    def site_roots(self) -> tuple[str, ...]:
        return self.roots or super().site_roots

    @property
    def is_external(self) -> bool:
        return self.external

    @property
    def is_private(self) -> bool:
        return self.private

    @property
    def is_test_only(self) -> bool:
        return self.test_only
