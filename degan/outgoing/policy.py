"""What a worker may send: the kinds of messages and files, and the policies that choose those of a run.

`degan.outgoing.kinds` declares the kinds of plain training. A feature declares its own kinds and its
restrictions in the `outgoing.py` of its package, and `degan.assemble_outgoing` combines them into a run's `Outgoing`.

| reader | takes from it |
| --- | --- |
| `degan.core.runtime.gate` | which kinds a run may send; it refuses all others |
| `degan join` | the list that a site sees before it sends anything |
| `degan record` | the description of an audit log entry |
| `degan.privacy` | the kinds that depend on the data and have no noise: these void the guarantee |
| `degan hosts` | which files stay on their host |
| docs/outgoing.md | its table, of all policies; a test compares them |

To send something new, declare its kind, with what happens to it in a run with noise. A policy with an allow-list
refuses it until that list has it. `degan.outgoing.fields` lists the fields within structured messages.
"""

import enum
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any, NamedTuple

from degan.settings.schema.experiment import Experiment
from degan.storage.runs.images import FAKES_GLOB

# Files that may show real samples, unless they match `GENERATED_IMAGE_GLOBS`.
IMAGE_SUFFIXES = (".png", ".jpg", ".jpeg", ".gif", ".webp", ".bmp", ".tif", ".tiff", ".svg", ".pdf", ".html")
GENERATED_IMAGE_GLOBS = (FAKES_GLOB, "wandb/*/files/media/images/*")
# The order in which kinds are shown, from models to control messages. It allows nothing; other kinds come last.
ORDER = """
    part result masked card seed decline model offer bundle statistics asked swap pictures joiner initial initial_model
    updates ema final validation best samples histogram sums masked_sums summary range digest losses metrics by_class
    report verdict curves class_metrics lone_model lone_state tests progress hello lease round_start goodbye notice
    service stats masked_stats stats_offer connection run_folder real_images
""".split()  # noqa: SIM905

# A message has one kind, and may carry small parts of other kinds, which are recorded as well.
Parts = Iterable[tuple[str, Any]]


class WithNoise(enum.Enum):
    """What happens to a kind in a run with `mode.noise` or `privacy.epsilon`."""

    PUBLIC = "sent; tells nothing about the samples"
    NOISED = "clipped and noised"
    DERIVED = "computed from noised vectors only"
    WITHHELD = "not sent"
    EXACT = "sent as it is, so no epsilon is stated"
    BY_POLICY = "only if the site's policy says so; no epsilon covers it"


class Audience(enum.Enum):
    """Who can read a kind."""

    WORKERS = "the other sites"
    SERVER = "the relay too"
    LAUNCHER = "the machine that runs `degan hosts`"


class Terms(NamedTuple):
    """What the messages of a run hold, whatever their kind; the defaults are those of plain training.

    Attributes:
        networks, update: descriptions of the networks that are sent, and of what a worker contributes to them.
        noised: ends the description of a kind that has noise.
        retention_s: how long a worker's bundle stays readable after its exit; a node keeps everything for an hour.
        has_start_time: whether a lease reports when its process has started.
        has_step_counts: whether a model comes with the number of steps of each optimiser.
        has_provenance: whether a status names the experiment that it belongs to.
    """

    networks: str
    update: str
    noised: str = ""
    retention_s: float = 86_400
    has_start_time: bool = True
    has_step_counts: bool = True
    has_provenance: bool = False


@dataclass(frozen=True)
class MessageKind:
    """One kind of outgoing message or file.

    Attributes:
        names: its names in the audit log; for a stream message also on the wire.
        what: a general description of its content.
        when: in which runs it is sent, for the user.
        is_sent: whether a run that has its policy sends it, ignoring restrictions.
        details: returns phrases that describe its content in a given run; empty if `what` is enough.
        kept: a short name for it, if a relay keeps it for `bus.keep_result_h` instead of an hour.
        parts: returns the kind of each field of such a message, if `degan.outgoing.fields` does not list them.
    """

    names: tuple[str, ...]
    what: str
    when: str
    is_sent: Callable[[Experiment], bool]
    with_noise: WithNoise = WithNoise.WITHHELD
    reader: Audience = Audience.WORKERS
    details: Callable[[Experiment, Terms], list[str]] = lambda settings, terms: []
    kept: str = ""
    parts: Callable[[Mapping[str, Any]], Parts] = lambda fields: ()

    @property
    def name(self) -> str:
        return self.names[0]


class OutgoingPolicy:
    """A feature's part in what a worker may send.

    Attributes:
        kinds: the kinds that it adds. One that is sent takes the place of an earlier policy's kind of the same name.
    """

    kinds: tuple[MessageKind, ...] = ()

    def allows(self, settings: Experiment, kind: MessageKind) -> bool:
        """Whether a kind of any policy may leave. One refusal is final, whatever the order of the policies."""
        return True

    def adjust(self, settings: Experiment, terms: Terms) -> Terms:
        return terms


class Outgoing(NamedTuple):
    """The kinds that a worker with these settings may send, and no others."""

    settings: Experiment
    kinds: list[MessageKind]
    terms: Terms

    def sends(self, name: str) -> bool:
        return any(name in kind.names for kind in self.kinds)

    def phrases(self, kind: MessageKind) -> list[str]:
        return kind.details(self.settings, self.terms) or [kind.what]

    def words(self, kind: MessageKind) -> str:
        """Describe a kind's content in this run."""
        is_noised = kind.with_noise in (WithNoise.NOISED, WithNoise.DERIVED)
        return " and ".join(self.phrases(kind)) + (self.terms.noised if is_noised else "")

    def describe(self, reader: Audience = Audience.WORKERS) -> list[str]:
        """Describe what is sent to one audience, one line per kind."""
        return [self.words(kind) for kind in self.kinds if kind.reader is reader]


def in_order(kinds: Iterable[MessageKind]) -> list[MessageKind]:
    """The last kind of each name, in `ORDER`."""
    by_name = {kind.name: kind for kind in kinds}
    return [*(by_name.pop(name) for name in ORDER if name in by_name), *by_name.values()]


def kind_of_file(path: PurePath) -> str:
    """The name of the kind of a file in a run folder. An image counts as real unless it is known to be generated."""
    # Check all suffixes, because a temporary file's name has more after the image suffix.
    is_image = any(suffix.lower() in IMAGE_SUFFIXES for suffix in path.suffixes)
    is_generated = any(path.match(pattern) for pattern in GENERATED_IMAGE_GLOBS)
    return "real_images" if is_image and not is_generated else "run_folder"
