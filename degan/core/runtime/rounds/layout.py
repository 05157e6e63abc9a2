"""The wire layout of rounds: the answers, the states that a leader posts on its boards, and the memory for both.

| on a board | has |
| ---------- | --- |
| round_start | the vectors for the cohort of a round: the shared ones, or those of `ask` |
| round_end  | the shared vectors after a sync point, with the EMA of the generator |
| shared     | the same for the workers that may lead, if the cohort gets the vectors of `ask` instead |
| reference/ | with a lossy codec, the vector from which these are differences; see `encoding` |

If `merge` uses an optimiser, its state is on separate boards, which only the next leader reads.
"""

from degan.core.runtime.rehearsal import Rehearsal
from degan.core.runtime.requirements import entry_bytes
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.modes.optional import optional_settings
from degan.training.learner.codecs import build_codec, codec_for, model_codec
from degan.training.learner.protocol import Learner
from degan.training.optim import names
from peers.codecs.base import Codec
from peers.rounds.layout import RoundLayout
from peers.rounds.rounds import kept_entries

# The message kind of a plain answer.
RESULT = "result"
# The vectors of a state: all shared vectors, G's EMA, and for the next leader the optimiser state.
MODEL, EMA, MOMENTS = "model", "smooth", "moments"
# If an algorithm defines `ask`: the name of its vectors, and the separate board for the shared vectors.
ASKED, SHARED = "asked", "shared"
# How many rounds the leader's boards keep; each board has the name of the message that announces its models.
# A slow worker may still read the previous round's model, and the newest sync point's.
KEPT_ROUNDS = {"round_start": 2, "round_end": 1}
# How many states are kept on the board that only potential leaders read.
KEPT_STATES = 2

Kinds = dict[str, tuple[int, Codec]]


def state_kinds(settings: Experiment, learner: Learner, rehearsal: Rehearsal) -> Kinds:
    """The vectors of a leader's states: number of values and codec by name."""
    raw = build_codec("raw")
    questions = question_codec(settings, learner, rehearsal)
    # Send the shared vectors raw if only potential leaders read them, as they are read rarely.
    states = {MODEL: (sum(rehearsal.given.values()), raw if rehearsal.asked else questions)}
    if average := names.size_of(learner.sizes, names.ema_vectors(learner.sizes)):
        states[EMA] = average, raw
    if moments := names.size_of(learner.sizes, moment_names(learner, rehearsal)):
        states[MOMENTS] = moments, raw
    if rehearsal.asked:
        states[ASKED] = sum(rehearsal.asked.values()), questions
    return states


def question_codec(settings: Experiment, learner: Learner, rehearsal: Rehearsal) -> Codec:
    """The codec of the vectors that a cohort gets."""
    return codec_for(model_codec(settings, learner), rehearsal.asked or rehearsal.given)


def answer_codec(settings: Experiment, learner: Learner, rehearsal: Rehearsal) -> Codec:
    """The codec of the answers: `feedback_codec` if the mode sets it, else `codec`."""
    name = optional_settings(settings.mode).feedback_codec
    return codec_for(build_codec(name) if name else model_codec(settings, learner), rehearsal.answer)


def moment_names(learner: Learner, rehearsal: Rehearsal) -> list[str]:
    """The optimiser state of the shared networks, if the leader trains them and the other workers only read them."""
    if not rehearsal.asked or not rehearsal.leader_trains:
        return []
    moments = filter(names.is_moment, learner.sizes)
    return [name for name in moments if MODEL in rehearsal.given or names.network_of(name) in rehearsal.given]


def leader_outbox_bytes(layout: RoundLayout, streams: list[tuple[str, ...]]) -> int:
    """The bytes of a worker's full streams in a leader-based mode.

    Args:
        streams: for each stream, the kinds of vectors that may fill it.
    """
    entries = kept_entries(layout)
    return sum(entries * max(entry_bytes(*layout.kinds[kind]) for kind in kinds) for kinds in streams if kinds)
