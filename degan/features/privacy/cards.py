"""The differential privacy guarantee of a synthetic dataset, and of the models that are trained on it alone.

Post-processing costs no privacy. So the card of a private dataset records its guarantee in its YAML header, with a
SHA-256 of its files. A run inherits the guarantee if it has read exactly these files, and nothing else. The record is
the claim of whoever wrote the dataset: the digest detects changed files, but it is not a signature.
"""

import hashlib
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Annotated

import msgspec

from degan.data import history
from degan.datasets import prepare
from degan.errors import UsageError
from degan.features.privacy import protection
from degan.settings import Experiment
from degan.settings.schema.base import Positive
from degan.settings.schema.data import Data
from degan.settings.schema.models import AnyOwn
from degan.settings.schema.privacy import Epsilon, Privacy
from degan.storage.artifacts.samples import CARD_FILE
from degan.storage.runs.provenance import RunUnit
from degan.utils.paths import expand

KEY = "differential_privacy"
INHERITED = "All training data is a private synthetic dataset, whose guarantee holds here too."


class _NotInheritedError(Exception):
    """The training data has a guarantee, but the run does not inherit it."""

    def __init__(self, reason: str):
        super().__init__(
            f"the card does not repeat the privacy guarantee of the training data, because {reason}; train a new run "
            "with built-in networks on the unchanged dataset alone"
        )


class Guarantee(msgspec.Struct, frozen=True):
    """The privacy parameters of the run that has read the real images."""

    epsilon: Epsilon
    delta: Annotated[float, msgspec.Meta(gt=0, lt=1)]
    sites: Positive
    colluders: Positive | None
    unit: RunUnit = "unknown"

    @classmethod
    def of(cls, settings: Experiment, unit: RunUnit, sites: int | None = None) -> Guarantee | None:
        """The guarantee of a run with `privacy.epsilon`; `sites` overrides its number of workers."""
        privacy = settings.privacy
        if privacy.epsilon is None:
            return None
        return cls(privacy.epsilon, privacy.delta, sites or settings.workers, privacy.colluders, unit)

    @property
    def statement(self) -> str:
        return protection.guarantee(self._settings, self.unit)

    @property
    def assumption(self) -> str:
        return protection.assumption(self._settings)

    @property
    def _settings(self) -> Experiment:
        privacy = Privacy(epsilon=self.epsilon, delta=self.delta, colluders=self.colluders)
        return Experiment(name="private", peers=self.sites, data=Data("folder"), privacy=privacy)

    def dataset_paragraphs(self, is_inherited: bool) -> Iterator[str]:
        """What the guarantee of a synthetic dataset covers, for its card."""
        origin = "The generator is computed from clipped sums with Gaussian noise alone."
        yield (
            f"{INHERITED if is_inherited else origin} Any number of samples, and any model that "
            f"is trained on them alone, has the same guarantee. {self.assumption}"
        )
        yield (
            "This card has no utility, copy check or membership test, because measurements on the real images have no "
            "noise. Every declared class has samples; those of a class with few or no real images are mostly noise."
        )
        items = [
            "Other releases from the same patients, and a patient at several sites: their epsilons accumulate.",
            "A patient with several images that the site's data does not name as one patient.",
            "What holds for many patients, such as the look of a class; the settings and the class names.",
            "A choice of generator, settings or set by measurements on the real images.",
            "Whether the images are correct in their field. At best they show size, position and colour.",
        ]
        yield "It does not cover:"
        yield "\n".join(f"* {item}" for item in items)
        yield protection.NOT_REVIEWED

    def model_paragraphs(self, is_inherited: bool) -> list[str]:
        if not is_inherited:
            return [f"{self.statement} {self.assumption}", protection.NOT_REVIEWED]
        promise = f"{INHERITED} {self.statement} {self.assumption}"
        return [
            promise,
            protection.NOT_REVIEWED,
            "Any metrics below are measured on synthetic images, not on real ones.",
        ]

    def header_line(self, dataset: Path) -> str:
        """Return the record for the card's header. Call it after all other files of the dataset are written."""
        return f"{KEY}: {msgspec.json.encode(_Record(self, _digest(dataset))).decode()}"


class _Record(msgspec.Struct):
    guarantee: Guarantee
    sha256: str


def inherited_guarantee(
    run: Path, settings: Experiment, data: Data, data_digest: str | None, note: Callable[[str], object]
) -> Guarantee | None:
    """Return the guarantee that a model inherits from its training data; None if the data has none or is absent.

    Args:
        data: the run's data settings, perhaps with another root.
        data_digest: the digest of the training data, from the model's checkpoint.
        note: receives the reason if the dataset has changed, or the run may have learnt from other data.
    """
    if data.name != "folder" or not isinstance(data.root, str):
        return None
    try:
        dataset = expand(data.root, "data.root")
        line = re.search(rf"^{KEY}: (.*)$", (dataset / CARD_FILE).read_text(encoding="utf-8"), re.MULTILINE)
    except OSError, ValueError, UsageError:
        return None
    if line is None:
        return None

    try:
        return _checked(line[1], dataset, run, settings, data, data_digest)
    except _NotInheritedError as error:
        note(str(error))
        return None


def _checked(
    text: str, dataset: Path, run: Path, settings: Experiment, data: Data, data_digest: str | None
) -> Guarantee:
    other_sources = {
        "the run starts from the weights of another run (init_from)": bool(settings.init_from),
        "the sites have their own data (data.split.kind: own)": settings.workers > 1
        and not settings.splits_one_dataset,
        "the run has custom code": settings.mode.is_own or isinstance(settings.classifier or settings.model, AnyOwn),
    }
    for reason, applies in other_sources.items():
        if applies:
            raise _NotInheritedError(reason)

    try:
        record = msgspec.json.decode(text, type=_Record)
        if record.sha256 != _digest(dataset):
            raise _NotInheritedError("files of the dataset were added, changed or removed after it was written")
        histories = [history.load_for_worker(home) for home in run.glob("w[0-9]*")]
        digests = {data_digest, prepare(data).digest}
    except (OSError, UsageError, msgspec.MsgspecError) as error:
        raise _NotInheritedError(f"the dataset or its card cannot be read ({error})") from None
    # A resumed run keeps the digests of its earlier data.
    digests |= {digest for one in histories if one is not None for digest in one.digests}
    if len(digests) > 1 or not any(histories) or any(one.inherited for one in histories if one is not None):
        raise _NotInheritedError("the run has also read other data, or has no record of its data")
    return record.guarantee


def _digest(dataset: Path) -> str:
    """Hash a dataset's file names and contents, except its card and hidden files, which degan never reads."""
    digest = hashlib.sha256()
    for parts in sorted(path.relative_to(dataset).parts for path in dataset.rglob("*")):
        if parts != (CARD_FILE,) and not any(part.startswith(".") for part in parts):
            path = dataset.joinpath(*parts)
            digest.update("/".join(parts).encode(errors="surrogateescape") + b"\0")
            digest.update(hashlib.sha256(path.read_bytes() if path.is_file() else b"").digest())
    return digest.hexdigest()
