"""The relay and its invitations, without training: who gets in, at which address, and what survives a restart."""

import contextlib
import datetime
import os
import signal
import socket
import ssl
import sys
import threading
import time
from pathlib import Path

import pytest
import redis
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID

import degan.settings
from degan.core.runtime.connect import node_requirements
from degan.core.runtime.requirements import Requirements
from degan.errors import UsageError
from degan.features.study import invitation
from degan.features.study.organiser import study_folder as studies
from degan.features.study.relay import finish_marks
from degan.features.study.relay import server as relay_command
from degan.features.study.site import join, seat
from degan.settings.peers_wording import degan_wording
from launch.__main__ import main
from launch.hosts import nodes
from launch.hosts.certificates import Authority
from launch.local import servers
from peers.bus.redis.bus import RedisBus
from peers.bus.redis.client import disconnect, make_client
from peers.bus.redis.tls import Access
from peers.doctor.checkup import admit
from peers.errors import UnreachableError
from peers.types import Lease
from tests.degan.features.study.test_study import make  # noqa: F401
from tests.support.secured import tls_server
from tests.support.servers import free_port
from tests.support.workers import read_text, wait_for

pytestmark = pytest.mark.slow

NOW = datetime.datetime.now(datetime.UTC)


@pytest.fixture
def study(make):  # noqa: F811
    return make()


@pytest.fixture
def stack():
    with contextlib.ExitStack() as opened:
        yield opened


def edit(study, old, new):
    study.file.write_text(study.file.read_text().replace(old, new))


def invite(study, site, *words):
    (study.folder / site).unlink(missing_ok=True)
    return invitation.read(study.invite(site, *words))


def access_of(invited):
    folder = Path(f"secrets-{time.monotonic_ns()}")
    nodes.write_secrets(folder, invited.files)
    files = [str(folder / name) for name in ("ca.crt", "worker.crt", "worker.key")]
    return Access(f"worker-{invited.worker}", invited.files["password"], *files)


def connected(stack, invited):
    client = make_client(
        degan.settings.build(degan.settings.parse(invited.settings)).peers[0].partition("#")[0], access_of(invited)
    )
    stack.callback(disconnect, client)
    assert client.ping()
    return client


def is_in(client):
    with contextlib.suppress(redis.RedisError):
        return client.ping()
    return False


def bus_of(stack, invited):
    urls, key = (
        degan.settings.build(degan.settings.parse(invited.settings)).peers,
        bytes.fromhex(invited.files["run.key"]),
    )
    bus = RedisBus(invited.study, invited.worker, urls, "life", [], access=access_of(invited), run_key=key)
    stack.callback(bus.close)
    return bus


def test_a_site_whose_seat_goes_to_another_is_out_for_good_and_the_others_stay_connected(study, stack):
    study.relay()
    hamburg, berlin = (connected(stack, invite(study, site)) for site in ("hamburg", "berlin"))
    edit(study, "hamburg", "bremen")
    bremen = connected(stack, invite(study, "bremen"))
    assert (is_in(hamburg), is_in(bremen)) == (False, True)
    assert berlin.connection_pool._available_connections[0].can_read() is False, "its connection has not been closed"

    edit(study, "bremen", "hamburg")
    invite(study, "berlin")
    assert (is_in(hamburg), is_in(bremen), is_in(berlin)) == (False, False, True)


@pytest.mark.costly
def test_a_site_that_was_taken_off_the_list_can_be_withdrawn(study, stack):
    study.relay()
    paris = connected(stack, invite(study, "paris"))
    edit(study, ", paris", "")
    assert main(["invite", str(study.file), "--site", "paris", "--withdraw"]) == 0 and not is_in(paris)


@pytest.mark.costly
def test_a_new_key_voids_all_invitations_and_keeps_the_identity(study, stack):
    study.relay()
    before = invite(study, "berlin")
    berlin = connected(stack, before)
    assert main(["invite", str(study.file), "--site", "paris", "--withdraw", "--new-key"]) == 0
    assert not is_in(berlin)

    after = invite(study, "berlin")
    assert is_in(connected(stack, after)) and after.identity == before.identity
    assert before.files["run.key"] != after.files["run.key"] == invite(study, "hamburg").files["run.key"]


@pytest.mark.costly
def test_the_relay_follows_a_new_host_and_port(make, stack):  # noqa: F811
    study = make(host="relay.invalid")
    studies.create_folder(degan.settings.load(study.file), study.folder / "study.study", NOW)
    edit(study, degan.settings.load(study.file).peers[0].partition("#")[0], f"rediss://localhost:{free_port()}")
    study.relay()
    connected(stack, invite(study, "hamburg"))

    edit(study, "localhost", "other.invalid")
    studies._update_address(
        nodes.nodes_of(degan.settings.load(study.file))[0], study.folder / "study.study", studies.Log()
    )
    home = study.folder / "study.study/relay"
    assert studies.matches_host((home / "worker.crt").read_bytes(), "other.invalid")
    assert "\nbind * " in (home / "redis.conf").read_text()


@pytest.mark.costly
def test_invite_trusts_no_authority_of_the_system(study, monkeypatch):
    studies.create_folder(degan.settings.load(study.file), study.folder / "study.study", NOW)
    other = Authority("of the system", 2, NOW)
    Path("system.pem").write_bytes(other.certificate)
    Path("server.pem").write_bytes(b"".join(other.issue("firewall", ["localhost"])))
    monkeypatch.setenv("SSL_CERT_FILE", "system.pem")
    context, heard = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), []
    context.load_cert_chain("server.pem")

    def listen():
        with listener.accept()[0] as plain:
            try:
                with context.wrap_socket(plain, server_side=True) as link:
                    heard.append(link.recv(4096))
            except OSError:
                heard.append(b"")

    with socket.create_server(("127.0.0.1", nodes.nodes_of(degan.settings.load(study.file))[0].port)) as listener:
        thread = threading.Thread(target=listen, daemon=True)
        thread.start()
        invited = invite(study, "hamburg")
        thread.join(30)
    assert heard == [b""]
    certificate = x509.load_pem_x509_certificate(invited.files["worker.crt"].encode())
    usages = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(usages) == [ExtendedKeyUsageOID.CLIENT_AUTH]


@pytest.mark.costly
def test_the_marks_of_finished_sites_survive_a_restart_and_nothing_else_does(study, stack):
    relay = study.relay()
    hamburg, berlin = invite(study, "hamburg"), invite(study, "berlin")
    bus = bus_of(stack, hamburg)
    bus.post(0, [(b"header", b"weights")], 1, "result")
    bus.put_finish_mark(b"done", 3600)
    wait_for(lambda: "finished" in read_text(study.folder / "study.study/relay" / finish_marks.MARKS), "the file")
    relay.kill()
    relay.wait()

    relay.log.unlink()
    study.relay()
    late = bus_of(stack, berlin)
    wait_for(lambda: late.get_finish_marks() == {0: b"done"}, "the mark")
    assert connected(stack, berlin).xrange(f"degan:{berlin.study}:0:life:board:result") == []


@pytest.mark.costly
def test_the_leader_asks_every_site_to_stop(study, stack):
    study.relay()
    buses = [bus_of(stack, invite(study, site)) for site in ("hamburg", "paris")]
    leases = [Lease(bus.worker, bus.incarnation, "host", 1, "") for bus in buses]
    for bus, lease in zip(buses, leases, strict=True):
        bus.acquire_lease(lease, 60, lambda old: False)
    assert main(["stop", str(study.file)]) == 0
    for bus, lease in zip(buses, leases, strict=True):
        assert bus.renew_lease(lease, 60) == "held" and bus.is_stop_requested


def test_a_redis_without_tls_that_comes_first_on_the_path_is_passed_over(tmp_path, monkeypatch):
    good = tls_server() or pytest.skip("no redis-server >= 7 with TLS on PATH")
    for name, version in (("old", "6.2.14"), ("plain", "7.2.0")):
        program = tmp_path / name / "redis-server"
        program.parent.mkdir()
        program.write_text(f"#!/bin/sh\necho Redis server v={version}\n")
        program.chmod(0o755)
    useless = [str(tmp_path / "old"), str(tmp_path / "plain")]
    monkeypatch.setenv("PATH", os.pathsep.join([*useless, str(Path(good).parent)]))
    assert servers.find_with_tls() == good
    monkeypatch.setenv("PATH", os.pathsep.join(useless))
    with pytest.raises(UsageError, match="plain/redis-server"):
        servers.find_with_tls()


def test_each_study_has_its_own_identity_and_so_has_a_stored_one(study, capsys):
    found = []
    for name, is_stored in (("a", False), ("b", False), ("c", True), ("d", True)):
        studies.create_folder(degan.settings.load(study.file), study.folder / name, NOW)
        if is_stored:
            (study.folder / name / studies.IDENTITY).unlink()
        (identity,) = {invite(study, site, "--study", name).identity for site in ("hamburg", "berlin")}
        found.append(identity)
    assert len(set(found)) == 4

    run = study.folder / "run"
    run.mkdir()
    (run / "experiment.yaml").write_text(
        degan.settings.dump(degan.settings.load(study.file, [f"security.study={found[0]}"]))
    )
    assert main(["join", "berlin", "--out", str(run)]) == 2 and "--out" in capsys.readouterr().err


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_join_passes_a_signal_on_and_restores_its_secrets(tmp_path, number):
    secrets, ready = tmp_path / "cleaned" / "secrets", tmp_path / "ready"
    worker = (
        "import pathlib, signal, sys, time; signal.signal(signal.SIGUSR2, lambda *_: sys.exit(7)); "
        f"pathlib.Path({str(ready)!r}).touch(); time.sleep(60)"
    )

    def tend():
        seat.restore_secrets(secrets, {"run.key": "ab"})
        if ready.exists():
            ready.unlink()
            signal.raise_signal(number)

    assert join._run_worker([sys.executable, "-c", worker], time.time() + 60, secrets, tend=tend) == 7
    assert (secrets / "run.key").read_text() == "ab" and not (secrets / "run.key").stat().st_mode & 0o077


@pytest.mark.costly
@pytest.mark.parametrize("is_stored", [False, True])
def test_a_second_name_on_the_relay_leaves_the_first_as_it_is(study, stack, capsys, is_stored):
    study.relay()
    first, before = invite(study, "hamburg"), studies.organiser_settings("study.yaml")
    if is_stored:
        Path("study.study", studies.INPUTS).unlink()
    Path("second.yaml").write_text(study.file.read_text().replace("three-sites", "second"))
    Path("second.py").write_text("def at_sync(point): pass\n")
    words = ["invite", "second.yaml", "--study", "study.study", "--site", "hamburg"]
    assert main([*words, "--code", "second.py"]) == 0 and not capsys.readouterr().err

    for invited in (first, invitation.read(Path("hamburg.invite"))):
        bus = bus_of(stack, invited)
        bus.put_finish_mark(invited.study.encode(), 60)
        assert bus.get_finish_marks() == {0: invited.study.encode()}
    assert main(["status", "study.yaml"]) == 0 and studies.organiser_settings("study.yaml") == before
    with pytest.raises(redis.exceptions.NoPermissionError):
        connected(stack, first).set("degan:second:1:finished", "")

    Path("second.yaml").write_text(Path("second.yaml").read_text().replace("berlin, paris", "paris"))
    assert main([*words, "--out", "again"]) == 0 and "locks berlin, paris out" in capsys.readouterr().err


@pytest.mark.costly
def test_a_site_is_told_whom_to_ask_for_a_larger_relay(study):
    study.relay("--memory", "3mb")
    invited = invite(study, "hamburg")
    access = access_of(invited)
    settings = degan.settings.build(degan.settings.parse(invited.settings))
    visit = node_requirements(
        settings, settings.peers[0], Requirements(outbox_bytes=2**23), True, access, None, worker=0
    )
    client = make_client(settings.peers[0].partition("#")[0], access)
    with degan_wording(is_site=True), pytest.raises(UnreachableError) as refusal:
        admit(client, visit)
    disconnect(client)
    assert "--memory" in refusal.value.fix and "redis.conf" not in str(refusal.value)


@pytest.mark.costly
def test_invite_waits_for_a_relay_that_is_starting(study, stack, capsys, monkeypatch):
    monkeypatch.setattr(relay_command, "APPEAR_TIMEOUT_S", 60)
    relay = study.start("relay", "relay", study.file)
    invited = invite(study, "hamburg")
    assert "does not answer" not in capsys.readouterr().out
    connected(stack, invited)

    assert main(["relay", str(study.file)]) == 2 and "is in use" in capsys.readouterr().err
    relay.send_signal(signal.SIGHUP)
    connected(stack, invited)
    relay.send_signal(signal.SIGINT)
    assert relay.wait() == 0
    shown, port = read_text(relay.log), nodes.nodes_of(degan.settings.load(study.file))[0].port
    assert f"port {port}" in shown and "only this machine" in shown and "key is on this machine" in shown
    assert "Redis" not in shown and len(shown.splitlines()) <= 8


def test_a_relay_whose_redis_does_not_start_names_the_cause(study, capsys):
    studies.create_folder(degan.settings.load(study.file), study.folder / "study.study", NOW)
    with open("study.study/relay/redis.conf", "a") as conf:
        conf.write("no-such-directive 1\n")
    assert main(["relay", str(study.file)]) == 2
    assert "no-such-directive" in capsys.readouterr().err
