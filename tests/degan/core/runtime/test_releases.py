"""Workers of different releases refuse each other, and say only that."""

import pytest

import degan.settings
from degan.core.runtime import connect, run_values
from degan.core.runtime.context import Context
from degan.core.runtime.deployment import Deployment
from degan.core.runtime.meeting import Meeting
from peers.errors import DisagreementError
from peers.membership import rendezvous
from peers.options import Options
from tests.support.meetings import LEARNER
from tests.support.memory_bus import MemoryHub


@pytest.mark.parametrize(("theirs", "named"), [({connect.RELEASE: "1.3"}, "1.3"), (None, "an earlier one")])
def test_a_peer_of_another_release_is_refused(monkeypatch, request, theirs, named):
    monkeypatch.setattr(rendezvous, "SEEN_S", 0.0)
    monkeypatch.setattr(connect, "version_of", lambda name: "1.2.5")
    settings, hub = degan.settings.load("smoke", ["peers=2"]), MemoryHub()
    agreed, options = connect.agreed_values(settings, LEARNER, {}), Options(timeout_s=0.0)
    context = Context(settings, 0, LEARNER, {}, {}, print, None, deployment=Deployment(settings))
    ours = Meeting(context, hub.bus(0, (1,), "life-0"), agreed, options, is_awaited=False).rendezvous
    # Another release may also spell its settings differently.
    policy = rendezvous.Policy(also_agreed=theirs)
    peer = rendezvous.Rendezvous(hub.bus(1, (0,), "life-1"), agreed | {"a": 1}, options, print, print, policy)
    for side in ours, peer:
        request.addfinalizer(side.close)
        side.claim([])

    with pytest.raises(DisagreementError) as error:
        ours.meet([], {})
    line = run_values.explain(error.value, settings)
    assert f"experiments: degan (release) is '1.2' here and '{named}' there; install the same release" in line
