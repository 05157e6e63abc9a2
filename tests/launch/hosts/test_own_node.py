"""Workers that are started by hand with one secret: their servers, and what somebody without the secret gets."""

import contextlib
import os
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis
from safetensors.numpy import load_file

import degan.settings
from benchmarks.support import namespaces
from degan.core.runtime.connect import node_requirements
from degan.core.runtime.requirements import Requirements
from degan.errors import UsageError
from degan.planning import template
from degan.planning.inputs import Plan
from degan.settings import relative_paths
from degan.settings.credentials import access_of, check_closed, load_secret
from degan.settings.security import SECRET_FILE, new_secret
from degan.utils.atomic import PRIVATE, write_atomically
from degan.worker import doctor_checks
from launch import new
from launch.__main__ import main
from launch.hosts import keeper, own_node, protected
from launch.local.plan import load_experiment
from peers.bus.redis.client import connect, disconnect, make_client
from peers.bus.redis.keys import Keys
from peers.bus.redis.secret import RunSecret
from peers.bus.redis.tls import Access
from peers.doctor.checkup import look
from peers.doctor.findings import OK
from peers.errors import UnreachableError
from tests.launch.cluster.test_batch import until
from tests.launch.hosts.test_two_hosts import CAN_MAKE_HOSTS
from tests.support.secured import tls_server
from tests.support.servers import free_port, redis_server
from tests.support.wheels import CHECKOUT_PATH

needs_tls = pytest.mark.skipif(tls_server() is None, reason="no redis-server >= 7 with TLS on PATH")
ETH_P_ALL = 3


@pytest.fixture(autouse=True)
def keepers(tmp_path, monkeypatch):
    """Lists the folders of this test's keepers, and ends these afterwards."""
    (folder := tmp_path / "tmp").mkdir()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.setattr(tempfile, "tempdir", str(folder))

    def found():
        return list(folder.glob("degan-node-*"))

    def are_gone():
        for one in found():
            keeper.ask_to_release(int(one.name.split("-")[2]))
        return not found()

    yield found
    until(are_gone)


def settings_of(urls, file=SECRET_FILE, *more):
    if not os.path.exists(file):
        write_atomically(Path(file), new_secret(), mode=PRIVATE)
    return degan.settings.load("smoke", [f"peers={urls}", f"security.secret={file}", *more])


def local_url():
    return f"redis://127.0.0.1:{free_port()}"


def assert_closed(host, port):
    """A client without the secret can neither read nor write: in clear, with TLS, or with a secret of its own."""
    clients = [
        redis.Redis(host, port, retry=None),
        redis.Redis(host, port, retry=None, ssl=True, ssl_cert_reqs="none", ssl_check_hostname=False),
    ]
    Path("stranger.pem").write_text(RunSecret("another secret").pem)
    options = {"ssl_cert_reqs": "none", "ssl_check_hostname": False, "ssl_certfile": "stranger.pem"}
    for client in (*clients, redis.Redis(host, port, retry=None, ssl=True, **options)):
        for command in (("KEYS", "*"), ("SET", "anybody", 1)):
            with client, pytest.raises(redis.ConnectionError) as caught:
                client.execute_command(*command)
            assert "Connection refused" not in str(caught.value)


# --- the file -------------------------------------------------------------------------------------


def test_degan_new_writes_one_private_secret_and_keeps_it(monkeypatch):
    monkeypatch.setattr(new, "_survey", lambda options, *_: Plan(template.blocks_for(options, 2, None), [], []))
    texts = set()
    for _ in range(2):
        assert main(["new", "--hosts", "a,b", "--no-measure"]) == 0
        texts.add(Path(SECRET_FILE).read_text())
        assert degan.settings.load("experiment.yaml").security.secret == SECRET_FILE
        assert load_experiment("experiment.yaml", 2, [], None).security.secret is None
        Path("experiment.yaml").unlink()
    assert len(texts) == 1 and os.stat(SECRET_FILE).st_mode & 0o777 == 0o600


def test_the_secret_is_found_beside_the_file_and_from_the_stored_one(tmp_path, monkeypatch):
    settings = settings_of(["redis://a", "redis://b"])
    key = access_of(settings, 0)[1]
    (run := tmp_path / "runs/mine").mkdir(parents=True)
    for file in (tmp_path / "mine.yaml", run / "experiment.yaml"):
        file.write_text(degan.settings.dump(settings))
    (run / relative_paths.FILE).write_text(relative_paths.record(settings, run))
    for folder in (tmp_path, tmp_path / "tmp", run):
        monkeypatch.chdir(folder)
        assert [access_of(degan.settings.load(file), 1)[1] for file in (tmp_path / "mine.yaml", run)] == [key, key]
    assert key != access_of(settings_of(["redis://a"], "other.secret"), 0)[1]


@pytest.mark.parametrize("spoil", [Path.unlink, lambda path: path.chmod(0o644), lambda path: path.write_text("short")])
def test_a_missing_public_or_short_secret_is_refused(spoil):
    settings = settings_of(["redis://a", "redis://b"])
    spoil(Path(SECRET_FILE))
    with pytest.raises(UsageError, match=r"^security\.secret: .*experiment\.secret"):
        check_closed(settings, 0)


def test_an_open_server_on_a_network_needs_a_secret_or_the_setting():
    for url in ("redis://host", "rediss://10.0.0.1"):
        with pytest.raises(UsageError, match=r"security\.secret"):
            check_closed(degan.settings.load("smoke", [f"peers=[redis://localhost, {url}]"]), 0)
        check_closed(degan.settings.load("smoke", [f"peers=[{url}]", "security.secret=none"]), 0)
        check_closed(settings_of([url]), 0)
    for url in ("redis://127.0.0.2", "unix:///a", "redis://:password@host", "rediss://host?ssl_certfile=a"):
        check_closed(degan.settings.load("smoke", [f"peers=['{url}']"]), 0)


# --- the password ---------------------------------------------------------------------------------


@pytest.mark.parametrize("has_tls", [False, True])
def test_whoever_listens_on_a_peers_port_gets_no_password(has_tls):
    secret, heard = RunSecret("the secret"), []
    Path("stranger.pem").write_text(RunSecret("another secret").pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain("stranger.pem")

    def listen(listener):
        for _ in range(2):
            with (
                contextlib.suppress(OSError),
                listener.accept()[0] as plain,
                context.wrap_socket(plain, server_side=True) if has_tls else plain as link,
            ):
                heard.append(link.recv(1000))
                link.sendall(b"-NOAUTH Authentication required.\r\n")

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        listener.settimeout(30)
        pool.submit(listen, listener)
        with pytest.raises(UnreachableError) as caught:
            connect(f"redis://127.0.0.1:{listener.getsockname()[1]}", 0, access=Access(secret=secret))
    assert caught.value.code == ("other_secret" if has_tls else "no_password")
    assert len(heard) == (0 if has_tls else 2) and secret.password.encode() not in b"".join(heard)


def test_the_users_own_server_is_used_as_it_is(redis_url, keepers):
    settings = settings_of([redis_url])
    with own_node.serving(settings, redis_url, print):
        disconnect(connect(redis_url, 0, access=access_of(settings, 0)[0]))
    assert not keepers()


# --- the server's life ----------------------------------------------------------------------------


@pytest.mark.costly
@needs_tls
def test_a_node_outlives_its_worker_and_yields_its_port_only_when_unused(keepers, monkeypatch):
    url, lines = local_url(), []
    first, second = settings_of([url]), settings_of([url], "second.secret")
    secret = load_secret(SECRET_FILE)
    monkeypatch.setattr(own_node, "POLL_S", 0.05)
    assert doctor_checks._is_stopped(url, Access(secret=secret))

    with own_node.serving(first, url, lines.append), protected.visiting(url, secret) as client:
        assert_closed("127.0.0.1", int(url.rpartition(":")[2]))
        findings = look(node_requirements(first, url, Requirements(), True, *access_of(first, 0)))
        assert [one for one in findings if one.state != OK and one.check not in ("round trip", "version")] == []
        os.kill(client.info()["process_id"], 9)
        until(lambda: len(lines) == 2)
    with protected.visiting(url, secret) as client:
        client.set("kept", 1)

    with own_node.serving(first, url, lines.append):
        client = connect(url, 0, access=Access(secret=secret))
        assert client.get("kept") == b"1" and len(lines) == 2
        disconnect(client)
        monkeypatch.setattr(keeper, "RELEASE_TIMEOUT_S", 3 * keeper.POLL_S)
        with pytest.raises(UsageError, match="another port"):
            keeper._claim_port(url, "127.0.0.1", load_secret("second.secret"))
    with own_node.serving(second, url, lines.append):
        assert protected.answers(url, load_secret("second.secret")) and not protected.answers(url, secret)


@pytest.mark.costly
def test_a_missing_redis_server_is_one_line(tmp_path, monkeypatch):
    url = local_url()
    (tmp_path / "sh").symlink_to("/bin/sh")
    monkeypatch.setenv("PATH", str(tmp_path))
    with (
        pytest.raises(UsageError, match=r"^[^\n]*install redis-server"),
        own_node.serving(settings_of([url]), url, print),
    ):
        pass


@needs_tls
def test_a_finished_node_stays_until_the_absent_worker_has_finished_too(tmp_path, monkeypatch):
    url = local_url()
    urls = [f"{url}/1", url]
    settings, secret = settings_of(urls), load_secret(SECRET_FILE)
    for name in ("IDLE_S", "POLL_S", "PEER_POLL_S"):
        monkeypatch.setattr(keeper, name, 0.02)

    def finish(worker, step):
        with protected.visiting(urls[worker], secret) as client:
            client.set(Keys(settings.name).finished(worker), "mark", ex=600)
        monkeypatch.setattr(own_node, "checkpoints_of", lambda home: [step])
        own_node.record_finish(settings, worker, urls[worker], tmp_path)

    texts = protected.files(secret, int(url.rpartition(":")[2]), bind="127.0.0.1")
    with protected.running(protected.find_program(), tmp_path, texts, url, secret):
        # A stopped run needs no node.
        own_node.record_finish(settings, 0, url, tmp_path)
        keeper.keep(url, secret, tmp_path / keeper.CLAIM)
        finish(1, 5)
        finish(0, 9)
        keeping = threading.Thread(target=keeper.keep, args=(url, secret, tmp_path / keeper.CLAIM), daemon=True)
        keeping.start()
        keeping.join(0.5)
        assert keeping.is_alive()
        finish(1, 9)
        keeping.join(60)
        assert not keeping.is_alive()


# --- README's hosts -------------------------------------------------------------------------------


def train(tmp_path, places, prefixes, spy):
    """Follow README on two hosts. `spy` is called with each node while it runs. Returns the folders."""
    assert main(["new", "mine", "--hosts", ",".join(f"{host}:{port}" for host, port in places), "--no-measure"]) == 0
    homes = [tmp_path / f"host{k}" for k in (0, 1)]
    with contextlib.ExitStack() as stack:
        workers = []
        for k, home in enumerate(homes):
            home.mkdir()
            subprocess.run(["cp", "experiment.yaml", SECRET_FILE, home], check=True)
            words = [*prefixes[k], sys.executable, "-m", "degan.worker", str(k), "--set=run.steps=6"]
            words += ["--set=run.evaluate_every=0", "--set=run.snapshot_every=0"]
            output = stack.enter_context((home / "output.txt").open("w"))
            environment = os.environ | {"PYTHONPATH": CHECKOUT_PATH} if prefixes[k] else None
            workers.append(stack.enter_context(subprocess.Popen(words, cwd=home, stderr=output, env=environment)))
            stack.callback(workers[k].kill)
            until(lambda: workers[-1].poll() is not None or "started a Redis" in Path(output.name).read_text())  # noqa: B023
            spy(*places[k])
        assert [one.wait(400) for one in workers] == [0, 0], [(home / "output.txt").read_text() for home in homes]

    secret = load_secret(SECRET_FILE)
    secrets = [Path(SECRET_FILE).read_text().strip(), secret.password, secret.run_key.hex(), "PRIVATE KEY"]
    for home in homes:
        written = b"".join(
            path.read_bytes() for path in (*home.glob("runs/**/*"), home / "output.txt") if path.is_file()
        )
        assert (home / "runs/mine/report.html").exists() and not [one for one in secrets if one.encode() in written]
    return homes


@needs_tls
def test_a_client_that_has_had_tls_refuses_a_plain_server_in_its_place(tmp_path):
    settings_of([url := f"redis://127.0.0.1:{(port := free_port())}"])
    secret = load_secret(SECRET_FILE)
    client = make_client(url, Access(secret=secret))
    with protected.running(
        protected.find_program(), tmp_path, protected.files(secret, port, bind="127.0.0.1"), url, secret
    ):
        assert client.ping()
    disconnect(client)
    with redis_server(port), redis.Redis.from_url(url) as plain:
        with pytest.raises(redis.RedisError):
            client.set("weights", "private")
        assert plain.dbsize() == 0
    disconnect(client)


@pytest.mark.slow
@needs_tls
def test_readmes_hosts_are_closed(tmp_path):
    train(tmp_path, [("127.0.0.1", free_port()) for _ in range(2)], [(), ()], assert_closed)


@pytest.mark.slow
@pytest.mark.unforked
@needs_tls
@pytest.mark.skipif(not CAN_MAKE_HOSTS, reason="network namespaces need Linux, root and iproute2")
def test_a_third_host_can_neither_read_nor_write(tmp_path, keepers):
    packets, done = [], threading.Event()

    def record(name):
        namespaces.enter(name)
        with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL)) as tap:
            tap.bind((namespaces.DEVICE, 0))
            tap.settimeout(0.1)
            while not done.is_set():
                with contextlib.suppress(TimeoutError):
                    packets.append(tap.recv(70_000))

    with namespaces.namespaces(3) as hosts, ThreadPoolExecutor(1) as wire, ThreadPoolExecutor(1) as third:
        third.submit(namespaces.enter, hosts.name(2)).result()
        recorder = wire.submit(record, hosts.name(0))
        places = [(hosts.address(k), 6380) for k in (0, 1)]
        try:
            prefixes = [hosts.prefix(k) for k in (0, 1)]
            homes = train(tmp_path, places, prefixes, lambda *place: third.submit(assert_closed, *place).result())
            # All workers have finished, so their servers end by themselves.
            until(lambda: not keepers())
        finally:
            done.set()
        recorder.result()

    (file,) = homes[0].glob("runs/mine/w0/checkpoints/*6/model.safetensors")
    weights = max(load_file(file).values(), key=lambda one: one.size).tobytes()
    traffic = b"".join(packets)
    assert len(traffic) > len(weights)
    for marker in (weights[:64], load_secret(SECRET_FILE).password.encode(), b"AUTH", b"degan:mine:"):
        assert marker not in traffic
