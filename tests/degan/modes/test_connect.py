"""The door to the peers: its arguments in each mode, and the faults of `DEGAN_FAULTS` in front of it."""

from types import SimpleNamespace
from typing import Any

import pytest
import torch

import degan.settings
from degan import assemble
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime import connect as wire
from degan.core.runtime.context import Context
from degan.core.runtime.requirements import Requirements
from degan.errors import UsageError
from degan.settings.schema import bus as schema_bus
from degan.training.gan.gan_pair import GanPair
from peers import types as peer_types
from peers.bus.redis.tls import Access
from peers.chaos.faulty_bus import FaultyBus
from peers.errors import SetupError
from tests.support.fleets import memory_buses
from tests.support.leaves import plain

TINY = {"name": "mlp", "latent": 2, "hidden": 3, "image_size": 4}
PEERS = ["redis://a", "redis://b", "redis://c"]


def open_bus(settings, worker):
    return wire.open_bus(settings, worker, print, outgoing=outgoing_of(settings))


@pytest.fixture
def opened(monkeypatch):
    """The arguments with which each bus was opened."""
    monkeypatch.delenv("DEGAN_FAULTS", raising=False)
    found: list[dict[str, Any]] = []

    def make(**named: Any) -> Any:
        found.append(named)
        return memory_buses(3)[named["worker"]]

    monkeypatch.setattr(wire, "RedisBus", make)
    return found


def settings_of(mode: str = "partial_exchange", **more: Any) -> degan.settings.Experiment:
    return degan.settings.build(plain("seed", **{"model": TINY, "peers": PEERS, "mode": {"name": mode}, **more}))


@pytest.mark.parametrize("mode", ["partial_exchange", "federated", "multi_discriminator"])
@pytest.mark.parametrize("may_take_over", [False, True])
def test_each_mode_opens_its_door_with_all_that_it_was_given(opened, mode, may_take_over):
    lines: list[str] = []
    settings = settings_of(mode, connect_timeout_s=5.0, bus={"lease_s": 3.0, "stall_timeout_s": 7.0})
    pair = GanPair(settings, (1, 4, 4), 2, torch.device("cpu"))
    peer_info = {"samples": 3, "histogram": [3]}
    made = assemble.build(
        Context(settings, 2, pair, {"fact": 1}, peer_info, lines.append, outgoing_of(settings), may_take_over)
    )
    made.close()
    (found,) = opened
    found["log"]("heard")
    assert lines[-1] == "heard"
    incarnation = found.pop("incarnation")
    assert len(incarnation) == 12 and int(incarnation, 16) >= 0
    del found["log"], found["admit"]
    assert found == {
        "newcomers": (),
        "run": "small",
        "worker": 2,
        "urls": PEERS,
        "peers": (0, 1),
        "later": (),
        # The worker's own node may be away for the connect timeout, where that is longer than a lease.
        "connect_timeout_s": 5.0,
        "patience_s": 5.0,
        "full_patience_s": 7.0,
        "may_take_over": may_take_over,
        "access": Access("worker-2"),
        "run_key": None,
        "needs_all": True,
    }


def test_the_settings_and_the_bus_have_the_same_limit_of_seats():
    assert schema_bus.MAX_SEATS == peer_types.MAX_SEATS


def test_every_incarnation_has_a_name_of_its_own(opened):
    names = [(open_bus(settings_of(), 0), opened[-1]["incarnation"])[1] for _ in range(3)]
    assert len(set(names)) == 3 and opened[-1]["may_take_over"] is False


def test_a_node_is_that_of_all_its_workers_whatever_their_logins():
    peers = ["redis://a:pa@h", "redis://b:pb@h:6379", "redis://h:6379/0?socket=/x", "redis://h/1", "redis://other"]
    settings = settings_of(peers=peers, data={"name": "digits"})
    needs = Requirements(outbox_bytes=1000, state_bytes=200, step_bytes=30)
    for url in peers[:3]:
        visit = wire.node_requirements(settings, url, needs, True, Access(), None)
        assert (visit.workers, visit.needed_bytes, visit.step_bytes) == ((0, 1, 2), 3 * 1200, 90)
    assert wire.node_requirements(settings, peers[3], needs, False, Access(), None).workers == (3,)


def test_a_number_of_peers_has_no_addresses(opened):
    with pytest.raises(UsageError, match="peers: a number is for the local launcher"):
        open_bus(degan.settings.build(plain("seed")), 0)
    assert opened == []


@pytest.mark.parametrize("mode", ["partial_exchange", "federated"])
def test_scripted_faults_around_publishing_are_put_before_the_door(opened, monkeypatch, mode):
    settings = settings_of(mode)
    script = "w1@step2.before_publish:kill, w0@step3.after_publish:term, w1@step3:int, w1@step4.saving:torn"
    monkeypatch.setenv("DEGAN_FAULTS", script)
    bus = open_bus(settings, 1)
    assert isinstance(bus, FaultyBus)
    assert [str(fault) for fault in bus._plan.faults] == ["w1@step2.before_publish:kill"]
    assert not isinstance(open_bus(settings, 2), FaultyBus), "nothing is due there"
    monkeypatch.setenv("DEGAN_FAULTS", "w3@step1:kill")
    with pytest.raises(SetupError, match="a number from 0 to 2"):
        open_bus(settings, 1)


def test_an_attack_is_for_its_worker_and_is_logged(monkeypatch):
    lines: list[str] = []
    monkeypatch.setenv("DEGAN_FAULTS", "w2:attack:scale, w0@step1:kill")
    assert wire.injected_attack(SimpleNamespace(worker=1), lines.append) is None and lines == []
    assert wire.injected_attack(SimpleNamespace(worker=2), lines.append) is not None
    assert lines == ["this worker is byzantine: scale, as DEGAN_FAULTS asks"]
    monkeypatch.delenv("DEGAN_FAULTS")
    assert wire.injected_attack(SimpleNamespace(worker=2), lines.append) is None


def test_all_that_a_folder_has_is_shown(tmp_path):
    texts = {"ca.crt": "a", "worker.crt": "b", "worker.key": "c", "password": "word", "run.key": "cd" * 32}
    for name, text in texts.items():
        (tmp_path / name).touch(mode=0o600)
        (tmp_path / name).write_text(text)
    settings = settings_of(security={"folder": str(tmp_path)}, peers=["rediss://a", "rediss://b", "redis://localhost"])
    where = {name: f"{tmp_path}/{name}" for name in texts}
    access = Access("worker-1", "word", where["ca.crt"], where["worker.crt"], where["worker.key"])
    assert wire.access_of(settings, 1) == (access, bytes.fromhex("cd" * 32))
    nothing = wire.access_of(settings_of(), 1)
    assert nothing == (Access("worker-1"), None)


def test_a_name_stands_for_its_runner(opened):
    names = {
        "local": "AloneRunner",
        "partial_exchange": "ExchangeRunner",
        "federated": "RoundsRunner",
        "gossip": "GraphRunner",
        "multi_discriminator": "RoundsRunner",
    }
    for name, runner in names.items():
        settings = settings_of(name)
        pair = GanPair(settings, (1, 4, 4), 0, torch.device("cpu"))
        made = assemble.build(
            Context(settings, 0, pair, {}, {"samples": 3, "histogram": [3]}, print, outgoing_of(settings))
        )
        assert type(made).__name__ == runner
        made.close()


@pytest.mark.parametrize(
    ("peers", "followed", "expected"),
    [
        pytest.param("aaaa", None, 24, id="all workers share one Redis"),
        pytest.param("aaab", None, 21, id="three share it, and the fourth reads there"),
        pytest.param("abbb", None, 12, id="a worker has it for itself and does not read there"),
        pytest.param("abcd", 2, 9, id="two neighbours on a graph read there"),
        pytest.param("a", None, 3, id="one worker"),
    ],
)
def test_the_connections_of_all_workers_to_a_node_count(peers, followed, expected):
    """So each worker comes to the same result, whichever is started first."""
    settings = settings_of(peers=[f"redis://{host}" for host in peers])
    visit = wire.node_requirements(settings, "redis://a", Requirements(), True, Access(), None, followed)
    assert visit.connections == expected
