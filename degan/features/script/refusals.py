"""Says in a script's terms why its worker and a peer do not fit together. The workers compare only digests."""

from degan.errors import UsageError
from degan.features.script.labels import describe_difference
from degan.features.script.tensors import ScriptTensors
from degan.settings import Experiment
from peers.errors import DisagreementError

FROZEN_FACT = "model (digest of the frozen parameters)"
MAX_NAMED = 3


def explain(error: UsageError, tensors: ScriptTensors, settings: Experiment) -> UsageError:
    """The error of a worker, reworded if its cause is a peer with other labels or other frozen parameters."""
    cause = error.__context__
    if not isinstance(cause, DisagreementError) or cause.peer is None:
        return error
    peer = settings.name_of(cause.peer)
    if difference := describe_difference(cause.ours, cause.theirs, f"at {peer}"):
        return UsageError(difference)
    if cause.ours.keys() != {FROZEN_FACT}:
        return error

    # The first tensor of each part, because an EMA is often one part of a larger network.
    parts = {tuple(name.split(".")[:2]): name for name in reversed(tensors.frozen)}
    names = list(reversed(parts.values()))
    listed = ", ".join(names[:MAX_NAMED]) + (", ..." if len(tensors.frozen) > len(names[:MAX_NAMED]) else "")
    return UsageError(
        f"{FROZEN_FACT}: the frozen parameters ({listed or 'none here'}) are not sent, and differ at {peer}; in "
        "degan.rounds, name an average in ema= and a network that the script trains in trained=; else load the same "
        "weights at all sites"
    )
