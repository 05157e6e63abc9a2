"""The single table of every kind of message or file that a worker can send.

| reader | takes from the table |
| --- | --- |
| `degan.core.runtime.gate` | which kinds a run may send; it refuses all others |
| `degan join` | the list that a site sees before it sends anything |
| `degan record` | the description of an audit log entry |
| `degan.privacy` | the kinds that depend on the data and have no noise: these void the privacy guarantee |
| `degan hosts` | which files stay on their host |
| docs/outgoing.md | its table; a test compares them |

To send something new, add its entry here. The entry has to say what happens to it in a run with noise. With
`privacy.secure_sum` it is sent only if `WITH_SECURE_SUM` has it.
`degan.storage.runs.outgoing_fields` lists the fields within the structured messages.
"""

from __future__ import annotations

import enum
from collections.abc import Callable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import PurePath
from typing import Any

from degan.features.study.stats.messages import Share, StatsAnswer
from degan.settings.schema.data import SITE_DATASETS
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import (
    AnyOwn,
    Dcgan,
    Degan,
    Lsgan,
    OwnClassifier,
    OwnScript,
    OwnTask,
    Pretrained,
    Projected,
    ResnetGan,
)
from degan.settings.schema.modes import RoundSettings
from degan.settings.schema.modes.cellular import Cellular
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.gossip import Gossip
from degan.settings.schema.modes.local import Local
from degan.settings.schema.modes.multi_discriminator import MultiDiscriminator
from degan.settings.schema.modes.one_shot import AtTheEnd, OneShot
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.storage.runs.images import FAKES_GLOB

# Networks with BatchNorm, besides those with `norm: batch`.
WITH_BATCH_NORM = (Lsgan, Dcgan, Degan, ResnetGan, Projected)
# How long a worker's bundle stays readable after the worker exits, outside a study.
BUNDLE_RETENTION_S = 86_400
# Files that may show real samples, unless they match `GENERATED_IMAGE_GLOBS`.
IMAGE_SUFFIXES = (".png", ".jpg", ".jpeg", ".gif", ".webp", ".bmp", ".tif", ".tiff", ".svg", ".pdf", ".html")
GENERATED_IMAGE_GLOBS = (FAKES_GLOB, "wandb/*/files/media/images/*")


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


@dataclass(frozen=True)
class MessageKind:
    """One kind of outgoing message or file.

    Attributes:
        names: its names in the audit log; for a stream message also on the wire.
        what: a general description of its content.
        when: in which runs it is sent, for the user.
        is_sent: whether a run with these settings sends it, ignoring noise.
        details: returns phrases that describe its content in a given run; None or empty if `what` is enough.
        kept: a short name for it, if the relay of a study keeps it for `retention_s` instead of an hour.
    """

    names: tuple[str, ...]
    what: str
    when: str
    is_sent: Callable[[Experiment], bool]
    with_noise: WithNoise = WithNoise.WITHHELD
    reader: Audience = Audience.WORKERS
    details: Callable[[Experiment], list[str]] | None = None
    kept: str = ""

    def phrases(self, settings: Experiment) -> list[str]:
        return (self.details(settings) if self.details else []) or [self.what]

    def words(self, settings: Experiment) -> str:
        """Describe its content in this run."""
        is_noised = (
            has_noise(settings)
            and not settings.has_epsilon
            and self.with_noise in (WithNoise.NOISED, WithNoise.DERIVED)
        )
        return " and ".join(self.phrases(settings)) + (", with noise" if is_noised else "")


# --- what the settings say ------------------------------------------------------------------------------


def has_noise(settings: Experiment) -> bool:
    return settings.has_epsilon or settings.mode.traits.has_noise


def _has_secure_sum(settings: Experiment) -> bool:
    return settings.privacy.has_secure_sum


def _in_modes(*modes: Any) -> Callable[[Experiment], bool]:
    return lambda settings: isinstance(settings.mode, modes)


def _has_peers(settings: Experiment) -> bool:
    return not settings.mode.traits.trains_alone


def _is_site(settings: Experiment) -> bool:
    return _has_peers(settings) and settings.security.study is not None


def _only_tests(settings: Experiment) -> bool:
    """Whether the worker does not train; a test site's settings must come from `Experiment.at_site`."""
    return settings.run.evaluate_only or settings.data.is_test_only


def _is_custom(settings: Experiment) -> bool:
    """Whether the algorithm is custom or from the library, so that the settings do not determine its vectors."""
    built_in = (Local, PartialExchange, Federated, MultiDiscriminator, Gossip, Cellular, OneShot)
    return type(settings.mode) not in built_in


def _may_send_requests(settings: Experiment) -> bool:
    return settings.mode.traits.keeps_discriminators or settings.mode.traits.has_rounds and _is_custom(settings)


def _may_swap(settings: Experiment) -> bool:
    mode = settings.mode
    if isinstance(mode, MultiDiscriminator):
        return mode.swap_every != 0 and not mode.own_classes and not _is_local(settings, "discriminator")
    return mode.traits.has_rounds and _is_custom(settings)


def _sends_samples(settings: Experiment) -> bool:
    mode = settings.mode
    if _has_secure_sum(settings):
        return isinstance(mode, Federated) and mode.weighting == "size"
    return isinstance(mode, RoundSettings) or isinstance(mode, AtTheEnd) and mode.share_histograms


def _sends_histogram(settings: Experiment) -> bool:
    """Class counts are sent only if the runtime uses them; algorithm code never receives them."""
    mode = settings.mode
    if isinstance(mode, Federated):
        return mode.share_histograms and (mode.sampling == "balanced" or mode.weighting == "kl")
    return isinstance(mode, OneShot) and mode.share_histograms


def _infers_range(settings: Experiment) -> bool:
    data = settings.data
    return (
        _has_peers(settings) and data.name in SITE_DATASETS and not settings.splits_one_dataset and not data.is_declared
    )


def retention_s(settings: Experiment) -> float:
    """How many seconds a worker's bundle stays readable after its exit; a node keeps everything for an hour."""
    return settings.bus.keep_result_h * 3600 if _is_site(settings) else BUNDLE_RETENTION_S


def _covers(pattern: str, network: str) -> bool:
    """Whether a pattern of `keep_local` matches all tensors of a network, whatever their names."""
    return fnmatchcase(network, pattern) or pattern.endswith("*") and fnmatchcase(f"{network}.", pattern)


def _is_local(settings: Experiment, network: str) -> bool:
    return any(_covers(pattern, network) for pattern in settings.keep_local)


def _describe_networks(settings: Experiment) -> str:
    """Describe the networks whose values are sent, and which of their tensors stay local."""
    networks = ("generator", "discriminator") if settings.classifier is None else ("classifier",)
    if settings.is_script:
        networks = ("the script's networks, without their frozen parameters",)
    shared = ", ".join(network for network in networks if not _is_local(settings, network)) or "none"
    if isinstance(settings.classifier, OwnTask):
        shared = shared.replace("classifier", "model, without its frozen parameters")
    if settings.has_epsilon:
        return f"the {networks[0]}, computed from noised sums alone"
    if settings.is_discriminant:
        shared = shared.replace("classifier", "the classifier's head")
    return f"{shared}; not {', '.join(settings.keep_local)}" if settings.keep_local else shared


def _describe_buffers(settings: Experiment) -> list[str]:
    """Describe the buffers that may be sent with the networks; the settings do not show which ones stay local."""
    network = settings.model or settings.classifier
    has_spectral_norm = settings.regularisation.spectral_norm or isinstance(network, Projected)
    candidates = {
        "the running statistics of BatchNorm": (
            isinstance(network, WITH_BATCH_NORM) or getattr(network, "norm", "") == "batch"
        ),
        "the share of each class in its batches": settings.tracks_classes,
        "one mean image, blurred by noise and at 16 x 16 pixels, of each class of ten patients or more": (
            settings.tracks_means
        ),
        "the vectors of the spectral norm": has_spectral_norm and not _is_local(settings, "discriminator"),
        "all buffers (own networks may have BatchNorm layers)": isinstance(network, AnyOwn | OwnScript),
    }
    exception = " outside of keep_local" if settings.keep_local else ""
    return [phrase + exception for phrase, applies in candidates.items() if applies]


def _describe_update(settings: Experiment) -> list[str]:
    mode = settings.mode
    networks = _describe_networks(settings)
    if settings.has_epsilon:
        generator_sums = "class counts, means and covariances of coarse pixels, and means of pretrained features"
        sums = generator_sums if settings.classifier is None else "a count, pretrained features, and gradients"
        return [f"sums over its images, clipped for each unit of epsilon and noised ({sums})"]
    if _is_custom(settings):
        return [f"the vectors that the algorithm {mode.algorithm} computes from its training ({networks})"]
    if mode.traits.exchanges_gradients:
        return [f"the gradients of its training ({networks})"]
    if isinstance(mode, MultiDiscriminator):
        shown = ", which show the classes that it holds" if mode.own_classes else ""
        return [f"the gradients of its discriminator at generated images{shown}"]
    moments = ", and their optimiser state" if isinstance(mode, Federated) and mode.optimiser_state == "average" else ""
    return [f"the weights of the networks that it has trained ({networks}){moments}"]


def _describe_answers(settings: Experiment) -> list[str]:
    return [f"answers to a leader: {_describe_update(settings)[0]}"]


def _describe_masked(settings: Experiment) -> list[str]:
    trained = " and ".join([*_describe_update(settings), *_describe_buffers(settings)])
    return [f"masked, so that only their sum over the sites can be read: {trained}"]


def _describe_masked_sums(settings: Experiment) -> list[str]:
    if isinstance(settings.classifier, Pretrained):
        what = "how many images of each class it has, and sums of their pretrained features"
    else:
        what = "if the model has a degan.Standardise layer, the count, the sum and the sum of squares of each input"
    return [f"once, masked, so that only the total of all sites can be read: {what}; and that total"]


def _describe_report(settings: Experiment) -> list[str]:
    if not _has_secure_sum(settings):
        return []
    return [
        "when it finishes, stops or fails, for the organiser's table: in how many rounds it has trained, digests of "
        "its settings, class names and weights, and whether an error has ended it (not its text)"
    ]


def _describe_shared(settings: Experiment) -> list[str]:
    if settings.mode.traits.gossips:
        return _describe_update(settings)
    networks = "generator" if settings.mode.traits.keeps_discriminators else _describe_networks(settings)
    return [f"the shared model ({networks}), when it leads the rounds or a new leader asks for it"]


def _describe_requests(settings: Experiment) -> list[str]:
    if _is_custom(settings):
        return [f"as a leader, the vectors and optimiser state that {settings.mode.algorithm} passes on, if any"]
    return ["as a leader, generated images, and the generator's optimiser state"]


def _describe_swap(settings: Experiment) -> list[str]:
    if _is_custom(settings):
        return [f"a network with its optimiser state, if {settings.mode.algorithm} swaps one"]
    exception = f" (not {', '.join(settings.keep_local)})" if settings.keep_local else ""
    return [f"its discriminator{exception} with its optimiser state, to another worker"]


def _describe_bundle(settings: Experiment) -> list[str]:
    mode = settings.mode
    if mode.algorithm == "Mixture" and not mode.is_own:
        return ["once, the weights of the generator that it has trained"]
    has_generator = isinstance(mode, OneShot) and mode.has_generators
    return [
        f"once, {_describe_update(settings)[0]}",
        *(["a generator that it has trained on its data"] * has_generator),
    ]


def _may_sum(settings: Experiment) -> bool:
    """Whether the workers may take a sum over all sites; the settings do not show a custom model's layers."""
    if isinstance(settings.classifier, Pretrained):
        return _has_peers(settings) and not settings.init_from
    return (
        _has_peers(settings) and isinstance(settings.classifier, OwnClassifier | OwnTask) and not settings.why_no_sums
    )


def _describe_sums(settings: Experiment) -> list[str]:
    passed_on = (
        "; the total, and which sites it is over" + ", and the sums of other sites" * settings.mode.traits.gossips
    )
    if isinstance(settings.classifier, Pretrained):
        return [
            "once, how many images of each class it has, the sum of their pretrained features by class, and the second "
            f"moment of all features (a class with one image gives away that image's features){passed_on}"
        ]
    return [
        "if the model has a degan.Standardise layer, once, the count, the sum and the sum of squares of each input"
        + passed_on
    ]


def _sends_final_model(settings: Experiment) -> bool:
    mode = settings.mode
    # Without `own_data`, all sites distil the same student from the same teachers.
    has_student = isinstance(mode, OneShot) and _is_site(settings) and not mode.student.own_data
    # A cell without a neighbourhood never sends its networks.
    has_cell = isinstance(mode, Cellular) and _is_site(settings) and mode.neighbourhood != "none"
    has_model = has_student or has_cell or mode.traits.averages
    return has_model and settings.bus.keep_result_h > 0


def _may_share_best_round(settings: Experiment) -> bool:
    """Whether the workers may choose a common best round; a site may have a validation split that no setting shows."""
    may_validate = bool(settings.data.validation or settings.run.patience) or settings.data.name in SITE_DATASETS
    return settings.mode.traits.averages and may_validate and settings.run.evaluate_every > 0


def _describe_final(settings: Experiment) -> list[str]:
    if settings.is_script:
        return [
            f"the final model ({_describe_networks(settings)}) with the names and shapes of its tensors, "
            "for the organiser"
        ]
    if settings.mode.traits.distils:
        return ["the student, if it trains one, for the organiser"]
    if settings.mode.traits.evolves:
        return ["its final generator and discriminator, for the organiser"]
    return [f"the final model ({_describe_networks(settings)}), for workers that are away at the end"]


def _describe_announcements(settings: Experiment) -> list[str]:
    is_balanced = isinstance(settings.mode, Federated) and settings.mode.sampling == "balanced"
    return [] if is_balanced else ["as a leader, announcements of rounds: who takes part, and whose answer counted"]


def _describe_joiner_state(settings: Experiment) -> list[str]:
    state = "" if has_noise(settings) else " and their optimiser state"
    return [f"to a worker that joins, its networks ({_describe_networks(settings)}){state}"]


# --- the table ------------------------------------------------------------------------------------------

KINDS = (
    MessageKind(
        ("part",), "gradients or weights", "partial exchange", _in_modes(PartialExchange), details=_describe_update
    ),
    MessageKind(
        ("result",),
        "answers to a leader: weights, their changes, or a discriminator's gradients at generated images",
        "rounds",
        _in_modes(RoundSettings),
        WithNoise.NOISED,
        details=_describe_answers,
    ),
    MessageKind(
        ("masked",),
        "answers to a leader, masked so that only their sum can be read",
        "a secure sum",
        _has_secure_sum,
        WithNoise.NOISED,
        details=_describe_masked,
    ),
    MessageKind(
        ("card",),
        "its public keys and its weight in the mean, signed",
        "a secure sum",
        _has_secure_sum,
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("seed", "attempt"),
        "the seed that opens a complete sum; as a leader, who is in a sum",
        "a secure sum",
        _has_secure_sum,
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("decline",),
        "that it sends no further answer in a round",
        "a secure sum; a script in rounds",
        lambda settings: _has_secure_sum(settings) or _in_modes(RoundSettings)(settings) and settings.is_script,
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("model", "given", "smooth"),
        "weights, or the vectors of an algorithm; a leader's shared model and its EMA",
        "a graph; rounds",
        _in_modes(Gossip, RoundSettings),
        WithNoise.NOISED,
        details=_describe_shared,
    ),
    MessageKind(
        ("offer",),
        "networks for the neighbours, with their optimiser state, fitness and learning rates",
        "cellular; custom algorithms on a graph",
        lambda settings: _in_modes(Cellular)(settings) or _in_modes(Gossip)(settings) and _is_custom(settings),
        details=lambda settings: (
            [f"the vectors that {settings.mode.algorithm} offers its neighbours, if any"]
            if _is_custom(settings)
            else [f"{_describe_update(settings)[0]}, with their optimiser state, fitness and learning rates"]
        ),
    ),
    MessageKind(
        ("bundle",),
        "the trained networks, once",
        "one shot, mixture",
        _in_modes(AtTheEnd),
        details=_describe_bundle,
        kept="the networks that this site has trained on its own",
    ),
    MessageKind(
        ("statistics", "state"),
        "buffers: the running statistics of BatchNorm, the vectors of the spectral norm, and with `class_statistics` "
        "or a conditional mixture the share of each class in its batches; with `reconstruction` too, one mean image of "
        "each class of ten patients or more",
        "networks that have them; in some modes as a part of the weights",
        lambda settings: _has_peers(settings) and bool(_describe_buffers(settings)),
        WithNoise.EXACT,
        details=_describe_buffers,
    ),
    MessageKind(
        ("asked", "moments"),
        "a leader's generated images or other vectors for a round, and its optimiser state",
        "multi-discriminator; custom algorithms in rounds",
        _may_send_requests,
        details=_describe_requests,
    ),
    MessageKind(
        ("swap",),
        "a network with its optimiser state, for another worker",
        "multi-discriminator; custom algorithms in rounds",
        _may_swap,
        details=_describe_swap,
    ),
    MessageKind(
        ("pictures",),
        "images that it has synthesised from the classifiers, with their labels and losses",
        "one shot with `cooperate`",
        lambda settings: isinstance(settings.mode, OneShot) and settings.mode.cooperate,
    ),
    MessageKind(
        ("joiner",),
        "the networks and their optimiser state, for a worker that joins",
        "partial exchange; a graph; cellular",
        _in_modes(PartialExchange, Gossip, Cellular),
        WithNoise.DERIVED,
        details=_describe_joiner_state,
    ),
    MessageKind(
        ("initial",),
        "the weights with which its script begins, or those that it has got in their place, for the other workers",
        "a script",
        lambda settings: _has_peers(settings) and settings.is_script,
    ),
    MessageKind(
        ("final",),
        "the final model, for workers that are away at the end and for the organiser of a study",
        "partial exchange; a graph; rounds; one shot and cellular in a study; not with `bus.keep_result_h: 0`",
        _sends_final_model,
        WithNoise.DERIVED,
        details=_describe_final,
        kept="the final model",
    ),
    MessageKind(
        ("validation",),
        "with validation data, after each evaluation: its main metric on that data, and the number of cases",
        "partial exchange; a graph; rounds",
        _may_share_best_round,
    ),
    MessageKind(
        ("best",),
        "with validation data, the model of the best round, as the final one",
        "the same; not with `bus.keep_result_h: 0` or `run.keep_best: false`",
        lambda settings: _may_share_best_round(settings) and settings.bus.keep_result_h > 0 and settings.run.keep_best,
        kept="the model of the best round",
    ),
    MessageKind(
        ("samples",),
        "how many samples it has",
        "rounds; one shot and mixture, with `share_histograms`",
        _sends_samples,
    ),
    MessageKind(
        ("histogram",),
        "how many samples of each class it has",
        "rounds with `sampling: balanced` or `weighting: kl`; one shot with `share_histograms`",
        _sends_histogram,
    ),
    MessageKind(
        ("sums",),
        "once, before training: of a pretrained classifier, the number of images and the sum of their features by "
        "class, and the second moment of all features; of `degan.Standardise`, the count, the sum and the sum of "
        "squares of each input; the total, and which sites it is over",
        "`classifier.name: pretrained`; a custom model with `degan.Standardise`",
        _may_sum,
        details=_describe_sums,
    ),
    MessageKind(
        ("masked_sums", "total"),
        "`sums`, masked so that only their total can be read",
        "the same, with a secure sum",
        lambda settings: _has_secure_sum(settings) and _may_sum(settings),
        details=_describe_masked_sums,
    ),
    MessageKind(
        ("summary",),
        "which classes it has, the mean and standard deviation of each colour channel, and its classifier's accuracy",
        "one shot",
        _in_modes(OneShot),
    ),
    MessageKind(
        ("range",),
        "if its images fit no standard value range, a checksum of their extreme values, which narrows these down",
        "the split `own` without `data.window`, `data.classes` and `data.channels`",
        _infers_range,
    ),
    MessageKind(
        ("digest",),
        "the size and a digest of the dataset",
        "all splits but `own`",
        lambda settings: _has_peers(settings) and settings.splits_one_dataset,
    ),
    MessageKind(("losses",), "the losses of each round, to the leader", "rounds", _in_modes(RoundSettings)),
    MessageKind(
        ("metrics",),
        "its newest losses, timings and counters of the exchange, how many samples it has trained on, and each metric "
        "that is one number, with the number of cases and patients that it was measured on",
        "always",
        _has_peers,
    ),
    MessageKind(
        ("by_class",),
        "its newest metrics by class, on the test data that all workers have",
        "all splits but `own`; never in a study",
        lambda settings: _has_peers(settings) and settings.splits_one_dataset and not _is_site(settings),
    ),
    MessageKind(
        ("report",),
        "when it finishes, stops or fails, for the organiser's table: in how many rounds or steps it has trained, "
        "each metric that is one number at the last and the best of them, digests of its settings, class names and "
        "weights, tags that show only whether its data is the same as in its other experiments, and whether an error "
        "has ended it (not its text)",
        "a study",
        _is_site,
        details=_describe_report,
    ),
    MessageKind(
        ("verdict",),
        "its verdict, or why it has none: its metric alone and together, the interval, and the numbers of test "
        "samples, patients and batches; the same for the classes that it trains on, as one group; with `run.personal` "
        "the same for the other classes and for its personal model, which candidate that is, and whether "
        "that choice is decided",
        "a study with `run.share_verdict`",
        lambda settings: _is_site(settings) and settings.run.share_verdict,
    ),
    MessageKind(
        ("curves",),
        "each metric that is one number at each evaluation, the rounds in which it has trained, and its versions of "
        "degan, PyTorch and Python",
        "a study with `run.share_curves`",
        lambda settings: _is_site(settings) and settings.run.share_curves,
    ),
    MessageKind(
        ("class_metrics",),
        "the name, number of test samples and accuracy of each class, with a verdict also alone; of a class with one "
        "to four test samples only the name",
        "a study with `run.share_classes`",
        lambda settings: _is_site(settings) and settings.run.share_classes,
    ),
    MessageKind(
        ("lone_model",),
        "the model that it has trained on its own data alone, for the other sites to test",
        "`run.cross_test`, unless `run.share_lone_model: false`",
        lambda settings: settings.run.cross_test and settings.run.share_lone_model,
        kept="this site's lone model",
    ),
    MessageKind(
        ("lone_state",),
        "whether it is still training its lone model, and whether it shares it",
        "`run.cross_test`",
        lambda settings: settings.run.cross_test,
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("tests",),
        "for each model that it has tested: the metrics with their intervals, the numbers of test samples and "
        "patients, and how many samples it left out because the model has seen them",
        "a study with `run.cross_test` or `run.evaluate_only`; a seat of `run.test_sites`",
        lambda settings: _is_site(settings) and (settings.run.cross_test or _only_tests(settings)),
    ),
    MessageKind(
        ("progress",),
        "its step, and how many bytes it has sent and received",
        "with noise or a secure sum",
        lambda settings: has_noise(settings) or _has_secure_sum(settings),
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("hello",),
        "what all workers must agree on (settings, class names or their digest, channels, bit depth, shapes and "
        "checksums of the initial networks and the code), and the steps of its checkpoints",
        "always",
        _has_peers,
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("lease",),
        "a heartbeat: its step, clock, process ID and start time, the workers that it sees, and the machine's name (in "
        "a study, a pseudonym)",
        "always",
        _has_peers,
        WithNoise.PUBLIC,
        details=lambda settings: [
            f"a heartbeat: its step, clock, process ID{'' if settings.has_epsilon else ' and start time'}, the workers "
            + "that it sees, and "
            + ("a pseudonym of this machine" if settings.seats else "the name of this machine")
        ],
    ),
    MessageKind(
        ("round_start", "round_end"),
        "as a leader, announcements of rounds: who takes part, whose answer counted, and the class totals of balanced "
        "sampling",
        "rounds",
        _in_modes(RoundSettings),
        WithNoise.PUBLIC,
        details=_describe_announcements,
    ),
    MessageKind(
        ("goodbye", "stop", "want", "want_network", "admit", "finished"),
        "control messages: requests for a model, to join and to stop, and that it leaves or finishes, with digests "
        "of its settings, class names and final weights; in a study with an epsilon, whether that is for patients or "
        "images",
        "always",
        _has_peers,
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("notice",),
        "if it is refused, the reason, with the agreed values that differ; that its script has failed, in a study "
        "with its seat and a digest of its settings",
        "always",
        _has_peers,
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("service",),
        "that its service is online, each experiment's state, why it declines or holds one, and which seats a "
        "difference of sums would expose",
        "`degan serve`; in its log",
        lambda settings: False,
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("stats",),
        "without its small classes: samples, patients, brightness, contrast and colour by class, image sizes, "
        "intensity histograms, and counts of what is left out",
        "`degan stats`, with the policy `stats: site`",
        lambda settings: False,
        WithNoise.BY_POLICY,
    ),
    MessageKind(
        ("masked_stats",),
        "its statistics, masked so that only their total can be read; and that total",
        "`degan stats`, with the policy `stats: sum`",
        lambda settings: False,
        WithNoise.BY_POLICY,
    ),
    MessageKind(
        ("stats_offer",),
        "its signed public keys and conditions for a sum, or why it sends no statistics, such as too few patients",
        "`degan stats`",
        lambda settings: False,
        WithNoise.BY_POLICY,
    ),
    MessageKind(
        ("connection",),
        "this machine's network address, the names of the run, the worker and its streams, and the time and size of "
        "each message",
        "always; not in the record",
        _has_peers,
        WithNoise.PUBLIC,
        Audience.SERVER,
    ),
    MessageKind(
        ("run_folder",),
        "the run folder: checkpoints, logs, losses, metrics, class counts, the total of `sums`, generated images",
        "`degan hosts`, `degan collect`",
        lambda settings: False,
        reader=Audience.LAUNCHER,
    ),
    MessageKind(
        ("real_images",),
        "files that may show real images, such as reals.png, nearest.png and reports",
        "the same; with the split `own` only with `--real-images`",
        lambda settings: False,
        reader=Audience.LAUNCHER,
    ),
)
BY_NAME = {name: kind for kind in KINDS for name in kind.names}
# The only kinds that a run with a secure sum may send, by `names[0]`. Any model in them is the shared model.
WITH_SECURE_SUM = frozenset(
    {"masked", "card", "seed", "masked_sums", "model", "asked", "final", "samples", "range", "digest", "report"}
    | {"progress", "hello", "lease", "round_start", "goodbye", "notice", "connection", "initial", "decline"}
)
# The only kinds that a worker may send if it does not train.
WITHOUT_TRAINING = frozenset({"tests", "metrics", "class_metrics", "report", "hello", "lease", "goodbye", "connection"})


# --- queries on the table -------------------------------------------------------------------------------


def allowed_kinds(settings: Experiment) -> list[MessageKind]:
    """The kinds that a worker of this experiment may send, and no others."""
    is_noisy = has_noise(settings)
    kinds = [kind for kind in KINDS if kind.names[0] in WITH_SECURE_SUM] if _has_secure_sum(settings) else KINDS
    if _only_tests(settings):
        has_relay = _is_site(settings) or not settings.run.evaluate_only
        kinds = [kind for kind in kinds if kind.names[0] in WITHOUT_TRAINING and has_relay]
    return [
        kind for kind in kinds if kind.is_sent(settings) and not (is_noisy and kind.with_noise is WithNoise.WITHHELD)
    ]


def of_statistics(share: Share) -> list[MessageKind]:
    """The kinds that a site with this policy may send for `degan stats`, and no others."""
    return [BY_NAME["stats" if share == "site" else "masked_stats"], BY_NAME["stats_offer"]]


def kind_of_answer(answer: StatsAnswer) -> str:
    """The kind of a message of `degan stats`, by the most that it reveals."""
    return "stats" if answer.summary else "masked_stats" if answer.masked or answer.total else "stats_offer"


def is_sent(settings: Experiment, name: str) -> bool:
    """Whether a worker of this experiment may send the kind of this name."""
    return BY_NAME[name] in allowed_kinds(settings)


def describe_unnoised(settings: Experiment) -> list[str]:
    """Describe the data-dependent content that an experiment with noise sends without noise."""
    exact = [kind for kind in allowed_kinds(settings) if kind.with_noise is WithNoise.EXACT]
    return [phrase for kind in exact for phrase in kind.phrases(settings)]


def describe_outgoing(settings: Experiment, reader: Audience = Audience.WORKERS) -> list[str]:
    """Describe what a worker of this experiment sends to one audience, one line per kind."""
    return [kind.words(settings) for kind in allowed_kinds(settings) if kind.reader is reader]


def disclosure(settings: Experiment) -> list[str]:
    """The lines that a site sees before it sends anything."""
    lines = ["To the other sites alone go:", *(f"  - {line}" for line in describe_outgoing(settings))]
    lines += ["The organiser can read all of this too."] if _is_site(settings) else []
    lines += [f"The relay sees {line}." for line in describe_outgoing(settings, Audience.SERVER)]
    return [*lines, *closing_lines(settings)]


def closing_lines(settings: Experiment) -> list[str]:
    """The end of the disclosure: how long the relay keeps messages, and what is never sent."""
    lines = [_retention(settings)] if _is_site(settings) else []
    if settings.mode.is_own:
        return [*lines, f"degan sends no sample and no label; the code of {settings.mode.algorithm} fills its vectors."]
    if isinstance(settings.classifier, Pretrained) and is_sent(settings, "sums"):
        return [*lines, "No image leaves this site, but the sums of a class with few images show their features."]
    return [*lines, "No sample and no label leaves this site."]


def _retention(settings: Experiment) -> str:
    """Describe how long the relay of a study keeps a site's messages."""
    hours = settings.bus.keep_result_h
    kept = " and ".join(kind.kept for kind in allowed_kinds(settings) if kind.kept and hours > 1)
    longer = [f"{kept} for {hours:g} hours (bus.keep_result_h)"] if kept else []
    longer += ["the report for as long as the study exists"] if is_sent(settings, "report") else []
    exception = f", but {', and '.join(longer)}" if longer else ""
    return f"The relay keeps the encrypted messages for an hour after this site exits{exception}."


def kind_of_file(path: PurePath) -> str:
    """The name of the kind of a file in a run folder. An image counts as real unless it is known to be generated."""
    # Check all suffixes, because a temporary file's name has more after the image suffix.
    is_image = any(suffix.lower() in IMAGE_SUFFIXES for suffix in path.suffixes)
    is_generated = any(path.match(pattern) for pattern in GENERATED_IMAGE_GLOBS)
    return "real_images" if is_image and not is_generated else "run_folder"


def as_table() -> str:
    """The table in Markdown, for docs/outgoing.md."""
    rows = [("in the record", "content", "when", "who can read it", "with noise"), ("---",) * 5]
    for kind in KINDS:
        with_noise = "as without" if kind.reader is Audience.LAUNCHER else kind.with_noise.value
        names = ", ".join(f"`{name}`" for name in kind.names)
        rows.append((names, kind.what, kind.when, kind.reader.value, with_noise))
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)
