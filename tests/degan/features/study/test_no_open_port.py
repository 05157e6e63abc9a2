"""A study with real processes: its sites only connect to the relay, and none of their processes listens on a port."""

import csv
import os
import socket
import sys
import time
from urllib.parse import urlsplit

import pytest
import torch

import degan
import degan.settings
from degan.features.study.organiser import commands as organiser
from launch.__main__ import main
from tests.degan.features.study.test_relay import edit
from tests.degan.features.study.test_study import make  # noqa: F401
from tests.support import sockets
from tests.support.workers import read_text, wait_for

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
SITES = ("hamburg", "berlin")


# The sockets are looked up in the tree of each service's processes.
@pytest.mark.unforked
def test_a_listening_socket_is_seen():
    with socket.create_server(("127.0.0.1", 0)) as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))
        found = sockets.Sockets()
        found.add(os.getpid())
        assert {tcp.getsockname()[1], udp.getsockname()[1]} <= found.listening


# The sockets are looked up in the tree of each service's processes.
@pytest.mark.slow
@pytest.mark.unforked
def test_services_train_and_the_organiser_gets_each_gain_and_the_model_without_an_open_port(make):  # noqa: F811
    study = make(steps=20)
    edit(study, "model: {name: mlp, latent: 4, hidden: 8, image_size: 16}", "classifier: {name: mlp, image_size: 8}")
    edit(study, "batch_size: 8", "batch_size: 8, split: {kind: classes, groups: [[0, 1, 2, 3, 4, 5], [6, 7, 8, 9]]}")
    edit(study, "berlin, paris]", "berlin]")
    edit(study, "log_every: 1", "log_every: 1, share_verdict: true")
    study.file.write_text(study.file.read_text() + "optimiser: {algorithm: sgd, lr: 0.3}\n")
    relay = study.relay()
    port = urlsplit(degan.settings.load(study.file).peers[0]).port
    services = [study.start(site, "serve", study.invite(site)) for site in SITES]

    def has_ended():
        assert [service.poll() for service in services] == [None, None], [read_text(one.log) for one in services]
        # Each overview opens a TLS connection.
        time.sleep(0.3)
        (experiment,) = organiser.overview(str(study.file)).experiments
        return {site.state for site in experiment.sites.values()} <= {"finished", "failed", "declined"}

    with sockets.watch(relay.pid) as of_relay, sockets.watch(*(service.pid for service in services)) as of_sites:
        assert main(["submit", str(study.file)]) == 0
        wait_for(has_ended, "the end of the experiment")

    assert of_relay.listening == {port} and of_sites.listening == set()
    assert set().union(*of_sites.connected.values()) == {port}
    assert len(of_sites.connected) >= 4, "each service and its worker were seen"

    assert main(["report", str(study.file), "--experiment", "1", "--out", "led"]) == 0
    with open("led/table.csv", newline="") as file:
        rows = {row["site"]: row for row in csv.DictReader(file)}
    assert all(rows[site]["verdict"] == "gain" for site in SITES), rows
    mine, theirs = degan.load("led").state_dict(), degan.load("runs/three-sites-berlin-service/0001", 1).state_dict()
    assert all(torch.equal(mine[name], theirs[name]) for name in theirs)
