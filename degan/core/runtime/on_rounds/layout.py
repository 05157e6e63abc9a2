"""The wire layout of rounds: the answers, the states that a leader posts on its boards, and the memory for both.

| on a board | has |
| ---------- | --- |
| round_start | the vectors for the cohort of a round: the shared ones, or those of `ask` |
| round_end  | the shared vectors after a sync point, with the EMA of the generator |
| shared     | the same for the workers that may lead, if the cohort gets the vectors of `ask` instead |

If `merge` uses an optimiser, its moments are on separate boards, which only the next leader reads.
"""

from __future__ import annotations

from degan.algorithms import OnRounds
from degan.core.runtime.driver import algorithm_class
from degan.core.runtime.on_rounds import swaps
from degan.core.runtime.on_rounds.recovery import GIVEN
from degan.core.runtime.rehearsal import Rehearsal
from degan.core.runtime.requirements import Requirements, leader_outbox_bytes, leaders_of
from degan.errors import UsageError
from degan.features.secure_sum.fixed_point import FixedPoint
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes import as_round_settings
from degan.settings.schema.modes.multi_discriminator import MultiDiscriminator
from degan.settings.schema.modes.optional import optional_settings
from degan.training import names
from degan.training.codecs import build_codec, codec_for
from degan.training.protocol import Learner
from degan.utils.integer_vectors import holds_integers
from peers.codecs.base import Codec
from peers.rounds.layout import RoundLayout

# The message kinds of an answer: plain, or masked for a secure sum.
RESULT, MASKED = "result", "masked"
# The vectors of a state: all shared vectors, G's EMA, and for the next leader the moments of an optimiser.
MODEL, EMA, MOMENTS = "model", "smooth", "moments"
# If an algorithm defines `ask`: the name of its vectors, and the separate board for the shared vectors.
ASKED, SHARED = "asked", "shared"
# How many rounds the leader's boards keep; each board has the name of the message that announces its models.
# A slow worker may still read the previous round's model, and the newest sync point's.
KEPT_ROUNDS = {"round_start": 2, "round_end": 1}
# How many states are kept on the board that only potential leaders read.
KEPT_STATES = 2

Kinds = dict[str, tuple[int, Codec]]


def swapped_network(settings: Experiment, learner: Learner) -> str:
    """The name of the network that the workers pass on to each other; "" if there is none, or it is kept local."""
    name = _configured_swap(settings)
    return "" if name in learner.local_networks else name


def _configured_swap(settings: Experiment) -> str:
    algorithm = algorithm_class(settings)
    if isinstance(settings.mode, MultiDiscriminator) and settings.mode.own_classes:
        return ""
    return algorithm.swapped if issubclass(algorithm, OnRounds) else ""


def message_kinds(settings: Experiment, learner: Learner, rehearsal: Rehearsal) -> Kinds:
    """The size and codec of each message kind. Raises UsageError: `swapped` is not the name of a network."""
    mode = as_round_settings(settings.mode)
    swapped = swapped_network(settings, learner)
    if settings.privacy.has_secure_sum:
        kinds = {MASKED: (fixed_point_of(settings, learner, rehearsal).size, build_codec("raw"))}
    else:
        kinds = {RESULT: (sum(rehearsal.answer.values()), codec_for(answer_codec(settings), rehearsal.answer))}
    if rehearsal.asked is None:
        kinds[GIVEN] = sum(rehearsal.given.values()), codec_for(mode.codec, rehearsal.given)
    if swapped and not names.network_vectors(learner.sizes, swapped):
        known = ", ".join(dict.fromkeys(map(names.network_of, learner.sizes)))
        raise UsageError(f"{mode.algorithm}.swapped: there is no network {swapped!r}; this run has {known}")
    if swapped:
        kinds[swaps.SWAP] = swaps.size(learner, settings, swapped), build_codec("raw")
    return kinds


def state_kinds(settings: Experiment, learner: Learner, rehearsal: Rehearsal) -> Kinds:
    """The vectors of a leader's states: number of values and codec by name."""
    codec = as_round_settings(settings.mode).codec
    raw = build_codec("raw")
    # Send the shared vectors raw if only potential leaders read them, as they are read rarely.
    states = {MODEL: (sum(rehearsal.given.values()), raw if rehearsal.asked else codec_for(codec, rehearsal.given))}
    if average := names.size_of(learner.sizes, names.ema_vectors(learner.sizes)):
        states[EMA] = average, raw
    if moments := names.size_of(learner.sizes, moment_names(learner, rehearsal)):
        states[MOMENTS] = moments, raw
    if rehearsal.asked:
        states[ASKED] = sum(rehearsal.asked.values()), codec_for(codec, rehearsal.asked)
    return states


def answer_kind(settings: Experiment) -> str:
    """The kind of a worker's answer. A run has only one of the two."""
    return MASKED if settings.privacy.has_secure_sum else RESULT


def fixed_point_of(settings: Experiment, learner: Learner, rehearsal: Rehearsal) -> FixedPoint:
    """The encoding of the answers in a secure sum."""
    counters = len(buffer_counters(learner))
    return FixedPoint(settings.privacy, rehearsal.asked or rehearsal.given, rehearsal.answer, learner.sizes, counters)


def buffer_counters(learner: Learner) -> dict[str, int]:
    """The integer buffers of the trained networks, by name."""
    buffers = [name for name in names.model_vectors(learner.sizes) if name.endswith(names.BUFFERS)]
    return {name: count for name, count in learner.state(buffers)[1].items() if name not in learner.sizes}


def answer_codec(settings: Experiment) -> str:
    """The codec of the answers: `feedback_codec` if the mode sets it, else `codec`."""
    return optional_settings(settings.mode).feedback_codec or as_round_settings(settings.mode).codec


def scales_answers(settings: Experiment, rehearsal: Rehearsal) -> bool:
    """Whether answers are scaled for their codec. Weights fit float16's range; gradients may not."""
    has_integers = any(map(holds_integers, rehearsal.answer))
    return answer_codec(settings) == "float16" and rehearsal.answer != rehearsal.given and not has_integers


def moment_names(learner: Learner, rehearsal: Rehearsal) -> list[str]:
    """The moments of the shared networks, if the leader trains them and the other workers only read them."""
    if not rehearsal.asked or not rehearsal.leader_trains:
        return []
    moments = filter(names.is_moment, learner.sizes)
    return [name for name in moments if MODEL in rehearsal.given or names.network_of(name) in rehearsal.given]


def followed_peers(settings: Experiment, worker: int) -> tuple[int, ...]:
    """The workers that a worker follows: all others if it may lead or they swap, else the potential leaders."""
    leaders = leaders_of(settings)
    # Any two workers may swap. In a secure sum each worker counts the sites, and pins their identities.
    follows_all = worker in leaders or bool(_configured_swap(settings)) or settings.privacy.has_secure_sum
    return tuple(peer for peer in range(settings.workers) if peer != worker and (follows_all or peer in leaders))


def worker_requirements(settings: Experiment, learner: Learner, rehearsal: Rehearsal) -> Requirements:
    """The requirements of a worker: its answers for each leader, networks for each peer, and as a leader its boards."""
    layout = RoundLayout(
        bytes(8), message_kinds(settings, learner, rehearsal), states=state_kinds(settings, learner, rehearsal)
    )
    sizes = {name: layout.board_layout.payload_bytes(name) for name in layout.states}
    streams: list[tuple[str, ...]] = [(answer_kind(settings),)] * min(len(leaders_of(settings)), settings.workers - 1)
    if swaps.SWAP in layout.kinds:
        streams = [(RESULT, swaps.SWAP)] * (settings.workers - 1)
    round_bytes = sizes.pop(ASKED, sizes[MODEL])
    states = KEPT_ROUNDS["round_end"] + (KEPT_STATES if rehearsal.asked else 0)
    boards_bytes = KEPT_ROUNDS["round_start"] * round_bytes + states * sum(sizes.values())
    return Requirements(
        outbox_bytes=leader_outbox_bytes(layout, streams) + boards_bytes,
        step_bytes=round_bytes,
        vector_bytes=4 * learner.size,
    )
