"""The model of a stopped training, from a site's checkpoint to the organiser's folder."""

import shutil

import torch

from degan.core.runtime import connect
from degan.features.study.organiser import fetch_result
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.utils import service_terms
from tests.wiring.relay import Relay
from tests.wiring.test_protections import Case


def test_a_stopped_site_offers_its_checkpoint_without_training_or_finishing(tmp_path, monkeypatch):
    relay = Relay(tmp_path, monkeypatch)
    settings = relay.settings(Case(study=True).values({"checkpoint_every": 1}))
    assert relay.run(settings) == [0, 0]
    for site in (0, 1):
        shutil.rmtree(relay.home(settings, site) / "checkpoints" / "000002")

    monkeypatch.setenv(service_terms.STOPPED, "1")
    assert relay.run(settings, "--resume", "latest") == [0, 0]
    own = Checkpoints(relay.home(settings, 1) / "checkpoints", keep=1)
    assert own.steps() == [1] and not relay.seen[1].marks and not relay.seen[1].hellos

    (organiser := tmp_path / "organiser").mkdir()
    (organiser / "experiment.yaml").write_text("name: first")
    bus = connect.RedisBus(0, (1,), "reader")
    fetch_result.fetch_stopped(bus, settings, organiser, 1, 1, bus.latest_incarnation(1))
    fetched = Checkpoints(organiser / "stopped/w0/checkpoints", keep=1).load(1)
    torch.testing.assert_close(fetched.model, own.load(1).model, rtol=0, atol=0)
