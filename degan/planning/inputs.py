"""A plan, and what it is made from: the user's options, the dataset and the machine."""

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, Protocol

import msgspec

from degan.settings.dotted import Blocks
from degan.settings.schema.experiment import Experiment, Kind
from peers.doctor.link import Link

MINUTES = 10.0
# The survey's lines of progress begin with it; its last line is the plan.
PROGRESS_PREFIX = "data: "

# What an option changes of an earlier run; `degan.planning.warm_start` has what follows from each.
Change = Literal["images", "labels", "classes", "fit", "size", "time", "device", "hosts"]


class Options(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `degan new`. None leaves a choice to the plan.

    Attributes:
        data: the given settings of the data, with its name.
        hosts: the Redis URL of each worker; empty for workers on this machine.
        width: the least width of the generator, which `--from` has trained.
        fixed: the settings that `--from` dictates, by dotted key.
        base, changes: the file of the run that `--from` names, with the options applied; and what these change.
    """

    name: str
    data: dict[str, Any]
    hosts: tuple[str, ...] = ()
    workers: int | None = None
    mode: str | None = None
    classify: bool = False
    epsilon: float | None = None
    minutes: float | None = None
    kind: Kind | None = None
    size: int | None = None
    device: str | None = None
    width: int | None = None
    fixed: dict[str, Any] = {}
    base: dict[str, Any] | None = None
    changes: tuple[Change, ...] = ()

    @property
    def is_folder(self) -> bool:
        return bool(self.data["name"] == "folder")

    @property
    def seconds(self) -> float:
        return 60 * (self.minutes or MINUTES)


class Dataset(NamedTuple):
    """The data on this machine, as the run will read it.

    Attributes:
        train: the training samples of each class.
        side: the shorter side of the median image; the longer one if images are padded.
        kind: the recipe that a folder's images suggest.
        declared: the settings of `data` that let other sites map their images onto these.
        guessed: the settings of `data` that replace the reader's guesses.
        patients: the patients of each class, or else its images.
        has_many_bits: whether the images have more than 8 bits.
        listing_s: the time in which the run finds and checks the files, once they are cached.
        lines: the description for the user.
        copies: the training samples that repeat another's image, and that `samples` leaves out.
    """

    classes: tuple[str, ...]
    train: tuple[int, ...]
    valid: int
    test: int
    side: float
    kind: Kind | None = None
    declared: Mapping[str, Any] = {}
    guessed: Mapping[str, Any] = {}
    patients: tuple[int, ...] = ()
    has_many_bits: bool = False
    listing_s: float = 0.0
    lines: tuple[str, ...] = ()
    warnings: tuple[str, ...] = ()
    copies: int = 0

    @property
    def samples(self) -> int:
        return sum(self.train) - self.copies


class StepCosts(NamedTuple):
    """The time to train on a batch, to generate a sample and to read one; and the weights that workers share.

    `batch_s` is infinite if the batch does not fit into the device's memory.

    Attributes:
        refresh_s: the eigenvectors of one of SOAP's refreshes.
        features_s: the Frechet loss's features of one real image.
    """

    batch_s: float
    sample_s: float
    read_s: float
    values: int
    refresh_s: float = 0.0
    features_s: float = 0.0


class EvaluationCosts(NamedTuple):
    """The time of the work that only the first evaluation does, of each evaluation, and of the verdict."""

    first_s: float
    each_s: float
    verdict_s: float = 0.0


class Speed(Protocol):
    """How long one worker of a machine takes with so many threads. The same question has the same answer."""

    def step(self, settings: Experiment, threads: int) -> StepCosts: ...

    def evaluation(self, settings: Experiment, threads: int) -> EvaluationCosts: ...

    def backbone_s(self, size: int, threads: int) -> float:
        """The time of the pretrained classifier's features for one image."""


class Machine(NamedTuple):
    """This machine. With hosts, each is assumed to be like it, but for its speed.

    Attributes:
        speed: None without data to time.
        links: between the workers; empty if they were not measured.
        device: the type of the device that trains, of which there are `gpus`.
        unused_device: the type of an accelerator that trains only on request.
        threads: the user's limit on a worker's threads, from the environment.
        missing_weights: why pretrained weights cannot be fetched, by their names.
        speeds: of each worker's host, where this machine has 1; empty if they were not measured.
        shard_bytes: the size up to which a shard's images stay on the device.
    """

    cores: int
    speed: Speed | None = None
    links: tuple[Link, ...] = ()
    device: str = "cpu"
    gpus: int = 0
    unused_device: str = ""
    threads: int | None = None
    missing_weights: Mapping[str, str] = {}
    speeds: tuple[float, ...] = ()
    shard_bytes: int = 0


class Plan(NamedTuple):
    """The blocks of the experiment file, and what to show the user."""

    blocks: Blocks
    lines: list[str]
    warnings: list[str]
