"""Two workers compare their settings in a real rendezvous, without networks, data or waiting."""

import contextlib
from types import SimpleNamespace

import pytest

from degan.core.runtime.connect import agreed_values
from degan.core.runtime.context import Context
from degan.core.runtime.deployment import Deployment
from degan.core.runtime.meeting import Meeting
from degan.settings import Experiment
from peers.errors import AbsentError, DisagreementError
from peers.membership import rendezvous
from peers.options import Options
from tests.support.memory_bus import MemoryHub

LEARNER = SimpleNamespace(facts={}, starts_alike=True, size=1, summed=None, own_pass=None)


def disagreement(ours: Experiment, theirs: Experiment) -> list[str]:
    """The keys for which a worker refuses its peer."""
    hub = MemoryHub()
    with contextlib.ExitStack() as stack:
        stack.enter_context(pytest.MonkeyPatch.context()).setattr(rendezvous, "SEEN_S", 0.0)
        buses = [hub.bus(worker, (1 - worker,), f"life-{worker}") for worker in range(2)]
        sides = []
        for bus, settings in zip(buses, (ours, theirs), strict=True):
            context = Context(settings, bus.worker, LEARNER, {}, {}, print, None, deployment=Deployment(settings))
            agreed = agreed_values(settings, LEARNER, {})
            meeting = Meeting(context, bus, agreed, Options(timeout_s=0.0), is_awaited=False)
            sides.append(stack.enter_context(contextlib.closing(meeting.rendezvous)))
            meeting.rendezvous.claim([])

        # The peer never polls, so a worker that accepts it times out.
        with pytest.raises((AbsentError, DisagreementError)) as caught:
            sides[0].meet([], {})
    return list(caught.value.theirs) if isinstance(caught.value, DisagreementError) else []
