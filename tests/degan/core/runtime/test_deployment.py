"""How a site of a study and a worker outside of one meet their peers and find a result."""

from types import SimpleNamespace

import pytest

import degan.settings
from degan.assemble import deployment_of, program_of
from degan.core.runtime import final_model
from degan.core.runtime.final_model import StopRequestedError
from degan.utils import service_terms
from degan.utils.command_names import INVITED
from peers.errors import LeaseExpiredError
from peers.types import Lease
from tests.support.memory_bus import MemoryHub

PLAIN = {"name": "a", "peers": 3, "data": {"name": "digits"}, "classifier": {"name": "mlp"}}
RUN = degan.settings.build(PLAIN | {"mode": {"name": "federated"}, "bus": {"begin_with": 2, "keep_result_h": 0}})
STUDY = degan.settings.changed(RUN, security={"study": "study-1"})


@pytest.fixture
def buses():
    hub = MemoryHub()
    return [hub.bus(worker, tuple({0, 1, 2} - {worker}), f"life{worker}") for worker in range(3)]


def test_only_a_site_names_what_it_has_changed_and_always_leaves_a_mark(monkeypatch):
    monkeypatch.setenv(INVITED, "seed run.steps")
    run, site = deployment_of(RUN), deployment_of(STUDY)
    assert (run.changed, run.mark_ttl_s) == (None, 0)
    assert site.changed == ["seed", "run.steps"] and site.mark_ttl_s > 365 * 86_400


def test_a_refused_script_is_awaited_only_in_a_study(tmp_path, monkeypatch):
    (tmp_path / "absent.json").write_text("[2]")
    monkeypatch.setenv(service_terms.ABSENT, str(tmp_path / "absent.json"))
    bus = SimpleNamespace(get_notices=lambda: {1: "it has other layers"})
    script, stepped = SimpleNamespace(own_pass=print), SimpleNamespace(own_pass=None)
    assert [[*deployment_of(RUN).absent(bus, learner)] for learner in (script, stepped)] == [[1], []]
    assert [[*deployment_of(STUDY).absent(bus, learner)] for learner in (script, stepped)] == [[2], [2]]


def test_only_a_study_does_not_start_again_without_finished_sites_and_can_be_stopped(buses):
    for settings in (RUN, STUDY):
        final_model.mark(buses[1], settings, ttl_s=60)
        assert [*deployment_of(settings).watch(buses[0])()] == [1] * (settings is STUDY)

    buses[0].is_stop_requested = True
    deployment_of(RUN).watch(buses[0])()
    with pytest.raises(StopRequestedError):
        deployment_of(STUDY).watch(buses[0], is_awaited=False)()


@pytest.mark.parametrize("settings", [RUN, STUDY])
def test_a_wait_ends_when_a_peer_finishes(buses, settings):
    watch = deployment_of(settings).watch(buses[0])
    final_model.mark(buses[2], settings, ttl_s=60)
    with pytest.raises(LeaseExpiredError, match="worker 2"):
        watch()


def test_a_result_beside_a_training_worker_counts_only_in_a_study(buses, monkeypatch):
    monkeypatch.setattr(final_model, "take", lambda *arguments: "the model")
    assert deployment_of(RUN).take(buses[0], None, {}) == "the model"
    buses[2].acquire_lease(Lease(2, "life2", "host", 1, "", phase="training"), 60, lambda old: True)
    assert [deployment_of(settings).take(buses[0], None, {}) for settings in (RUN, STUDY)] == [None, "the model"]


@pytest.mark.parametrize(
    ("more", "expected"),
    [
        ({}, 3),
        ({"mode": {"name": "federated", "local_time_s": 5}}, 30),
        ({"mode": {"name": "fednova", "local_time_s": 5}}, 3),
        ({"classifier": {"name": "private"}, "privacy": {"epsilon": 3}}, 0),
    ],
)
def test_the_update_filter_is_wider_for_timed_fedavg_and_off_for_noised_sums(more, expected):
    settings = degan.settings.build(PLAIN | {"mode": {"name": "federated"}, "bus": {"norm_gate": 3}} | more)
    assert program_of(settings).norm_gate() == expected
