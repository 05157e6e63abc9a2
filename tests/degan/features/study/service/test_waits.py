"""Each wait has a cause in `degan status` and in the services' logs."""

import pytest

from degan.features.study.organiser import commands as organiser
from degan.features.study.organiser import queue_status
from degan.features.study.service import loop, run_keys
from peers.types import BLOCKED_BEAT, Lease
from tests.degan.features.study.service.test_service import FILE, study  # noqa: F401

pytestmark = pytest.mark.slow


@pytest.fixture
def told(study, capsys):  # noqa: F811
    """Returns an experiment's causes by seat, after it has seen their sentence in the status and in a log."""

    def told(number):
        study.poll_once()
        study.poll_once(after_s=loop.MIN_LOGGED_WAIT_S)
        overview = organiser.overview(FILE)
        progress = overview.experiments[number - 1]
        if progress.waits:
            sentence = progress.detail[progress.detail.index("waiting") :]
            assert sentence in queue_status.as_text(overview)
            assert f"experiment {number}: {sentence}\n" in capsys.readouterr().out
        return queue_status.to_dict(progress)["waits"]

    return told


def lease(phase="training", beat=0):
    return Lease(0, "0" * 16, "host", 1, "", phase=phase, beat=beat)


def test_a_queued_experiment_names_the_sites_and_why(study, told):  # noqa: F811
    study.serve(*"ab")
    study.set_policy("b", approve_each=True)
    study.submit()
    assert told(1) == {"b": "waiting", "c": "offline"}
    study.set_policy("b", approve_each=False)
    study.submit()
    assert (told(2), told(1)) == ({"a": "schedule", "b": "schedule"}, {})

    study.kill_relay()
    assert organiser.overview(FILE).experiments[1].detail.endswith("waiting for the relay")


@pytest.mark.costly
def test_a_running_worker_names_the_sites_that_it_waits_for(study, told, monkeypatch):  # noqa: F811
    leases = {"a": lease("waiting")}
    monkeypatch.setattr(run_keys, "leases", lambda *given: leases)
    monkeypatch.setattr(run_keys, "worker_phase", lambda *given: ("training", False))
    study.serve(*"ab")
    study.submit()
    assert told(1) == {"b": "running"}, "b is starting, and c is not needed"
    leases |= {"a": lease(), "b": lease()}
    assert told(1) == {}
    leases["a"] = lease(beat=BLOCKED_BEAT)
    assert told(1) == {"b": "running"}

    del leases["b"], study.services["b"]
    leases["a"] = lease()
    study.relays["b"].leave("b")
    study.poll_once(after_s=loop.PRESENCE_TTL_S + 1)
    assert told(1) == {"b": "offline", "c": "offline"}


def test_a_finished_training_stays_finished_while_a_late_site_fetches_its_model(study):  # noqa: F811
    study.serve(*"ab")
    study.submit()
    study.relays["a"].client.set("degan:s-0001:0:life:board:result", "x")
    study.end("ab")
    assert organiser.overview(FILE).experiments[0].state == "finished"
    study.serve("c")
    study.poll_once()
    assert (study.running(), organiser.overview(FILE).experiments[0].state) == ({"c": 1}, "finished")
