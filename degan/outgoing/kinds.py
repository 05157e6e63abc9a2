"""The kinds of messages and files of plain training; see `degan.outgoing.policy`."""

from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from typing import Any, get_args

from degan.outgoing.policy import Audience, MessageKind, Outgoing, OutgoingPolicy, Terms, WithNoise, in_order
from degan.settings import extending
from degan.settings.schema import models
from degan.settings.schema.data import SITE_DATASETS
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import Mode, RoundSettings
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.gossip import Gossip
from degan.settings.schema.modes.multi_discriminator import MultiDiscriminator
from degan.settings.schema.modes.one_shot import AtTheEnd
from degan.settings.schema.modes.partial_exchange import PartialExchange

# Networks with BatchNorm, besides those with `norm: batch`.
WITH_BATCH_NORM = (models.Lsgan, models.Dcgan, models.Degan, models.ResnetGan, models.Projected)


def combine(settings: Experiment, policies: Sequence[OutgoingPolicy]) -> Outgoing:
    """The kinds of plain training and of the policies that a run sends, and that all the policies allow."""
    names = ["generator" if settings.classifier is None else "classifier"]
    names += ["discriminator"] if settings.has_discriminator else []
    networks = describe_networks(settings, names)
    terms = Terms(networks, describe_update(settings, networks))
    for policy in policies:
        terms = policy.adjust(settings, terms)

    sent = in_order(kind for kind in declared(policies) if kind.is_sent(settings))
    return Outgoing(settings, [kind for kind in sent if all(one.allows(settings, kind) for one in policies)], terms)


def declared(policies: Sequence[OutgoingPolicy]) -> list[MessageKind]:
    return [*KINDS, *(kind for policy in policies for kind in policy.kinds)]


# --- what the settings say ------------------------------------------------------------------------------


def always(settings: Experiment) -> bool:
    return True


def never(settings: Experiment) -> bool:
    """For a kind that only a feature or a command sends."""
    return False


def in_modes(*modes: Any) -> Callable[[Experiment], bool]:
    return lambda settings: isinstance(settings.mode, modes)


def has_peers(settings: Experiment) -> bool:
    return not settings.mode.traits.trains_alone


def _all_reduces(settings: Experiment) -> bool:
    return settings.mode.traits.all_reduces


def _has_leader(settings: Experiment) -> bool:
    return isinstance(settings.mode, RoundSettings) and not _all_reduces(settings)


def is_custom(settings: Experiment) -> bool:
    """Whether the algorithm is custom or from the library, so that the settings do not determine its vectors."""
    return type(settings.mode) not in get_args(Mode)


def _may_send_requests(settings: Experiment) -> bool:
    return settings.mode.traits.keeps_discriminators or (_has_leader(settings) and is_custom(settings))


def _may_pass_initial_model(settings: Experiment) -> bool:
    """A study's sites get it from the organiser. Workers that meet only at the end would get it too late."""
    is_study = bool(settings.seats) or settings.security.study is not None
    meets_first = has_peers(settings) and not isinstance(settings.mode, AtTheEnd) and not settings.run.evaluate_only
    return bool(settings.init_from) and settings.max_workers > 1 and meets_first and not is_study


def _may_swap(settings: Experiment) -> bool:
    mode = settings.mode
    if isinstance(mode, MultiDiscriminator):
        return mode.swap_every != 0 and not mode.own_classes and not _is_local(settings, "discriminator")
    return _has_leader(settings) and is_custom(settings)


def _sends_samples(settings: Experiment) -> bool:
    mode = settings.mode
    if isinstance(mode, Federated) and _all_reduces(settings):
        return mode.weighting == "size"
    return isinstance(mode, RoundSettings) or (isinstance(mode, AtTheEnd) and mode.share_histograms)


def _sends_work(settings: Experiment) -> bool:
    mode = settings.mode
    return mode.traits.streams or (isinstance(mode, Federated) and mode.weighting == "work")


def _sends_histogram(settings: Experiment) -> bool:
    """Class counts are sent only if the runtime uses them; algorithm code never receives them."""
    mode = settings.mode
    return (
        isinstance(mode, Federated)
        and mode.share_histograms
        and (mode.sampling == "balanced" or mode.weighting == "kl")
    )


def _infers_range(settings: Experiment) -> bool:
    data = settings.data
    return (
        has_peers(settings) and data.name in SITE_DATASETS and not settings.splits_one_dataset and not data.is_declared
    )


def _covers(pattern: str, network: str) -> bool:
    """Whether a pattern of `keep_local` matches all tensors of a network, whatever their names."""
    return fnmatchcase(network, pattern) or (pattern.endswith("*") and fnmatchcase(f"{network}.", pattern))


def _is_local(settings: Experiment, network: str) -> bool:
    return any(_covers(pattern, network) for pattern in settings.keep_local)


def describe_networks(settings: Experiment, networks: Sequence[str]) -> str:
    """Describe the networks whose values are sent, and which of their tensors stay local."""
    shared = ", ".join(network for network in networks if not _is_local(settings, network)) or "none"
    if isinstance(settings.classifier, models.OwnTask):
        shared = shared.replace("classifier", "model, without its frozen parameters")
    if settings.is_discriminant:
        shared = shared.replace("classifier", "the classifier's head")
    return f"{shared}; not {', '.join(settings.keep_local)}" if settings.keep_local else shared


def describe_buffers(settings: Experiment) -> list[str]:
    """Describe the buffers that may be sent with the networks; the settings do not show which ones stay local."""
    network = settings.model or settings.classifier
    has_spectral_norm = settings.regularisation.spectral_norm or isinstance(network, models.Projected)
    candidates = {
        "the running statistics of BatchNorm": (
            (isinstance(network, WITH_BATCH_NORM) and not settings.has_two_stages)
            or getattr(network, "norm", "") == "batch"
        ),
        "the share of each class in its batches": settings.tracks_classes,
        "the mean colour, with noise, of each class of 100 patients or more": settings.tracks_means,
        "the vectors of the spectral norm": has_spectral_norm and not _is_local(settings, "discriminator"),
        "all buffers (own networks may have BatchNorm layers)": isinstance(network, models.AnyOwn | models.OwnScript),
    }
    exception = " outside of keep_local" if settings.keep_local else ""
    return [phrase + exception for phrase, applies in candidates.items() if applies]


def describe_update(settings: Experiment, networks: str) -> str:
    mode = settings.mode
    if is_custom(settings):
        return f"the vectors that the algorithm {mode.algorithm} computes from its training ({networks})"
    if mode.traits.exchanges_gradients:
        return f"the gradients of its training ({networks})"
    if isinstance(mode, MultiDiscriminator):
        shown = ", which show the classes that it holds" if mode.own_classes else ""
        return f"the gradients of its discriminator at generated images{shown}"
    moments = ", and their optimiser state" if isinstance(mode, Federated) and mode.optimiser_state == "average" else ""
    return f"the weights of the networks that it has trained ({networks}){moments}"


def _describe_shared(settings: Experiment, terms: Terms) -> list[str]:
    if settings.mode.traits.gossips:
        return [terms.update]
    networks = "generator" if settings.mode.traits.keeps_discriminators else terms.networks
    return [f"the shared model ({networks}), when it leads the rounds or a new leader asks for it"]


def _describe_requests(settings: Experiment, terms: Terms) -> list[str]:
    if is_custom(settings):
        return [f"as a leader, the vectors and optimiser state that {settings.mode.algorithm} passes on, if any"]
    return ["as a leader, generated images, and the generator's optimiser state"]


def _describe_swap(settings: Experiment, terms: Terms) -> list[str]:
    if is_custom(settings):
        return [f"a network with its optimiser state, if {settings.mode.algorithm} swaps one"]
    exception = f" (not {', '.join(settings.keep_local)})" if settings.keep_local else ""
    return [f"its discriminator{exception} with its optimiser state, to another worker"]


def _describe_bundle(settings: Experiment, terms: Terms) -> list[str]:
    is_mixture = settings.mode.algorithm == "Mixture" and not settings.mode.is_own
    return [f"once, {'the weights of the generator that it has trained' if is_mixture else terms.update}"]


def may_sum(settings: Experiment) -> bool:
    """Whether the workers may take a sum over all sites; the settings do not show a custom model's layers."""
    if isinstance(settings.classifier, models.Pretrained):
        return has_peers(settings) and not settings.init_from
    return (
        has_peers(settings)
        and isinstance(settings.classifier, models.OwnClassifier | models.OwnTask)
        and not settings.why_no_sums
    )


def _describe_sums(settings: Experiment, terms: Terms) -> list[str]:
    passed_on = "; the total, and which sites it is over" + (
        ", and the sums of other sites" if settings.mode.traits.gossips else ""
    )
    if isinstance(settings.classifier, models.Pretrained):
        return [
            "once, how many images of each class it has, the sum of their pretrained features by class, and the second "
            f"moment of all features (a class with one image gives away that image's features){passed_on}"
        ]
    return [
        "if the model has a degan.Standardise layer, once, the count, the sum and the sum of squares of each input"
        + passed_on
    ]


def _may_share_best_round(settings: Experiment) -> bool:
    """Whether the workers may choose a common best round."""
    return settings.mode.traits.averages and settings.may_validate and not settings.evaluates_apart


def _describe_announcements(settings: Experiment, terms: Terms) -> list[str]:
    is_balanced = isinstance(settings.mode, Federated) and settings.mode.sampling == "balanced"
    return [] if is_balanced else ["as a leader, announcements of rounds: who takes part, and whose answer counted"]


def _describe_carried(settings: Experiment) -> list[str]:
    """What a joiner may take because the user has named it; the settings do not show a script's `carry=`."""
    if settings.is_script and not settings.why_no_carry:
        return ["the state of its schedulers, and any that the script names in carry="]
    is_carried = isinstance(settings.mode, Federated) and settings.mode.optimiser_state == "carry"
    return ["its optimiser state"] if is_carried and not settings.why_no_carry else []


def _may_serve_joiners(settings: Experiment) -> bool:
    if _has_leader(settings):
        return bool(_describe_carried(settings))
    return isinstance(settings.mode, PartialExchange | Gossip) or _all_reduces(settings)


def _describe_joiner_state(settings: Experiment, terms: Terms) -> list[str]:
    if settings.mode.traits.has_rounds:
        parts = [] if _has_leader(settings) else [f"the shared model ({terms.networks})"]
    else:
        state = "" if settings.mode.traits.has_noise or settings.is_script else " and their optimiser state"
        parts = [f"its networks ({terms.networks}){state}"]
    return [f"to a worker that joins, {' and '.join(parts + _describe_carried(settings))}"]


def _describe_lease(settings: Experiment, terms: Terms) -> list[str]:
    start = " and start time" if terms.has_start_time else ""
    host = "a pseudonym" if settings.seats else "the name"
    return [f"a heartbeat: its step, clock, process ID{start}, the workers that it sees, and {host} of this machine"]


# --- the kinds ------------------------------------------------------------------------------------------

KINDS = (
    MessageKind(
        ("part",),
        "gradients or weights",
        "partial exchange",
        lambda settings: isinstance(settings.mode, PartialExchange) and not _all_reduces(settings),
        details=lambda settings, terms: [terms.update],
    ),
    MessageKind(
        ("term", "mean", "vote"),
        "gradients, weights or an algorithm's answers, in chunks; the means of the chunks that it owns; who takes "
        "part, BatchNorm's counts of batches, and a checksum of the shared model",
        "`route: all_reduce`",
        _all_reduces,
        details=lambda settings, terms: [f"{terms.update}, and a share of their mean"],
    ),
    MessageKind(
        ("result",),
        "answers to a leader: weights, their changes, or a discriminator's gradients at generated images",
        "rounds with a leader",
        _has_leader,
        WithNoise.NOISED,
        details=lambda settings, terms: [f"answers to a leader: {terms.update}"],
    ),
    MessageKind(
        ("decline",),
        "that it sends no further answer in a round",
        "rounds with a leader",
        _has_leader,
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("model", "given", "smooth"),
        "weights, or the vectors of an algorithm; a leader's shared model and its EMA",
        "a graph; rounds with a leader",
        lambda settings: isinstance(settings.mode, Gossip) or _has_leader(settings),
        WithNoise.NOISED,
        details=_describe_shared,
    ),
    MessageKind(
        ("offer",),
        "networks for the neighbours, with their optimiser state, fitness and learning rates",
        "cellular; custom algorithms on a graph",
        lambda settings: isinstance(settings.mode, Gossip) and is_custom(settings),
        details=lambda settings, terms: [f"the vectors that {settings.mode.algorithm} offers its neighbours, if any"],
    ),
    MessageKind(
        ("bundle",),
        "the trained networks, once",
        "one shot, mixture",
        in_modes(AtTheEnd),
        details=_describe_bundle,
        kept="the networks that this site has trained on its own",
    ),
    MessageKind(
        ("statistics", "state"),
        "buffers: the running statistics of BatchNorm, the vectors of the spectral norm, and with `class_statistics` "
        "or a conditional mixture the share of each class in its batches; with `reconstruction` too, the mean colour "
        "of each class of 100 patients or more; a script's EMA",
        "networks that have them; in some modes as a part of the weights",
        lambda settings: has_peers(settings) and bool(describe_buffers(settings)),
        WithNoise.EXACT,
        details=lambda settings, terms: describe_buffers(settings),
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
        ("joiner",),
        "the networks and their optimiser state, for a worker that joins; of a script, the networks, its "
        "schedulers and what it names in `carry`",
        "partial exchange; a graph; cellular; `route: all_reduce`; with a leader only for schedulers and `carry`, "
        "which are not sent in a study, or with noise or a secure sum",
        _may_serve_joiners,
        WithNoise.DERIVED,
        details=_describe_joiner_state,
    ),
    MessageKind(
        ("initial_model",),
        "the model of `init_from` and its list of samples, for a worker that lacks them; if the sites have their own "
        "data, without that list and the `keep_local` tensors",
        "a warm start; not in a study",
        _may_pass_initial_model,
        details=lambda settings, terms: ["the model of init_from, for a worker that lacks it"],
    ),
    MessageKind(
        ("replica",),
        "sums over each layer's final weights, to compare the replicas; the weights themselves if they differ, and "
        "those of a layer that has initialised itself from its first batch",
        "partial exchange of gradients, or with a clipping rule; in a study, only with custom networks",
        lambda settings: (
            isinstance(settings.mode, PartialExchange)
            and has_peers(settings)
            and not settings.mode.is_own
            and (settings.mode.exchange == "gradients" or settings.mode.ends_equal_but_for_rounding)
            # Sites vote on their result, and each would have to approve this kind.
            and (not settings.seats or isinstance(settings.model or settings.classifier, models.AnyOwn))
        ),
    ),
    MessageKind(
        ("ema", "ema_sketch"),
        "after the last step, the generator's EMA or some of its values, so that all workers end with the same one",
        "a GAN in partial exchange",
        lambda settings: (
            isinstance(settings.mode, PartialExchange)
            and settings.model is not None
            and not _is_local(settings, "generator")
        ),
    ),
    MessageKind(
        ("final",),
        "the final model, for workers that are away at the end and for the organiser of a study",
        "partial exchange; a graph; rounds; one shot and cellular in a study; not with `bus.keep_result_h: 0`",
        lambda settings: settings.mode.traits.averages and settings.bus.keep_result_h > 0,
        WithNoise.DERIVED,
        details=lambda settings, terms: [f"the final model ({terms.networks}), for workers that are away at the end"],
        kept="the final model",
    ),
    MessageKind(
        ("validation",),
        "with validation data, after each evaluation: its main metric on that data, and the number of cases",
        "partial exchange; a graph; rounds; with a digest of that data if it is the worker's own, outside of studies",
        _may_share_best_round,
    ),
    MessageKind(
        ("budget",),
        "about fifteen times: how long it has trained, and how many samples it has and has drawn",
        "with `run.minutes` or `run.epochs`; with `model.two_stages` alone, only the step of an extension",
        lambda settings: has_peers(settings) and (bool(settings.run.budget) or extending.restarts_stages(settings)),
    ),
    MessageKind(
        ("best",),
        "with validation data, the model of the best round, as the final one",
        "the same; not with `bus.keep_result_h: 0` or `run.keep_best: false`",
        lambda settings: _may_share_best_round(settings) and settings.bus.keep_result_h > 0 and settings.run.keep_best,
        kept="the model of the best round",
    ),
    MessageKind(
        ("samples",), "how many samples it has", "rounds; one shot and mixture, with `share_histograms`", _sends_samples
    ),
    MessageKind(
        ("work", "clock"),
        "how many steps or samples it has trained on in each pass, and which pass it has reached",
        "Streaming DiLoCo; partial exchange with `local_time_s`; rounds with `weighting: work`",
        _sends_work,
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
        may_sum,
        details=_describe_sums,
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
        lambda settings: has_peers(settings) and settings.splits_one_dataset,
    ),
    MessageKind(("losses",), "the losses of each round, to the leader", "rounds with a leader", _has_leader),
    MessageKind(
        ("metrics",),
        "its newest losses, timings and counters of the exchange, how many samples it has trained on, and each metric "
        "that is one number, with the number of cases and patients that it was measured on",
        "always",
        has_peers,
    ),
    MessageKind(
        ("by_class",),
        "its newest metrics by class, on the test data that all workers have",
        "all splits but `own`; never in a study",
        lambda settings: has_peers(settings) and settings.splits_one_dataset,
    ),
    MessageKind(
        ("progress",),
        "its step, and how many bytes it has sent and received",
        "with noise or a secure sum",
        never,
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("hello",),
        "what all workers must agree on (settings, class names or their digest, channels, bit depth, plane, CT window, "
        "shapes and checksums of the initial networks and the code), the steps of its checkpoints, and whether it "
        "saved in a step",
        "always",
        has_peers,
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("lease",),
        "a heartbeat: its step, clock, process ID and start time, the workers that it sees, and the machine's name (in "
        "a study, a pseudonym)",
        "always",
        has_peers,
        WithNoise.PUBLIC,
        details=_describe_lease,
    ),
    MessageKind(
        ("round_start", "round_end"),
        "as a leader, announcements of rounds: who takes part, whose answer counted, and the class totals of balanced "
        "sampling",
        "rounds with a leader",
        _has_leader,
        WithNoise.PUBLIC,
        details=_describe_announcements,
    ),
    MessageKind(
        ("goodbye", "stop", "want", "want_network", "admit", "finished"),
        "control messages: requests for a model, to join and to stop, and that it leaves or finishes, with digests "
        "of its settings, class names and final weights, and who took part in each round; in a study with an epsilon, "
        "what it has spent, and whether that is for patients or images",
        "always",
        has_peers,
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("directory",),
        "the address of each worker's Redis, without a password; a new worker first leaves its own on a member's Redis",
        "`bus.max_workers`",
        lambda settings: settings.bus.max_workers is not None,
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("notice",),
        "if it is refused, the reason, with the agreed values that differ; that its script has failed, in a study "
        "with its seat and a digest of its settings",
        "always",
        has_peers,
        WithNoise.PUBLIC,
    ),
    MessageKind(
        ("connection",),
        "this machine's network address, the names of the run, the worker and its streams, and the time and size of "
        "each message",
        "always; not in the record",
        has_peers,
        WithNoise.PUBLIC,
        Audience.SERVER,
    ),
    MessageKind(
        ("run_folder",),
        "the run folder: checkpoints, logs, losses, metrics, class counts, the total of `sums`, generated images; of a "
        "host's own data, without names and `keep_local` tensors; with an epsilon or a secure sum, only the joint "
        "model, its images and the run's progress",
        "`degan hosts`, `degan collect`",
        never,
        reader=Audience.LAUNCHER,
    ),
    MessageKind(
        ("real_images",),
        "files that may show real images, such as reals.png, nearest.png and reports",
        "the same; of a host's own data only with `--real-images`",
        never,
        reader=Audience.LAUNCHER,
    ),
)
BY_NAME = {name: kind for kind in KINDS for name in kind.names}
