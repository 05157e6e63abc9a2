"""What `degan hosts` puts on the network: real sshd, Redis and workers, in a network namespace of the test's own."""

import contextlib
import ctypes
import re
import shutil
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import degan.settings
from degan.storage.runs.folder import read_run
from tests.launch.hosts.test_hosts import Launch, needs_sshd
from tests.support import commands
from tests.support.secured import tls_server
from tests.support.sshds import Sshds, left_in

CLONE_NEWNET, ETH_P_IP = 0x40000000, 0x0800
# In the name of each Redis key; in each lease; and in the reply to each INFO.
KEY_NAME, CONTENT, REPLY = b"degan:wire:", b"training", b"used_memory"


@contextlib.contextmanager
def own_network() -> Iterator[list[bytes]]:
    """Move this thread and its later children into a new network namespace, and record all its packets."""
    if not sys.platform.startswith("linux") or not shutil.which("ip") or ctypes.CDLL(None).unshare(CLONE_NEWNET):
        pytest.skip("network namespaces need Linux, root and iproute2")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    packets, done = [], threading.Event()
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_IP)) as tap:
        tap.settimeout(0.1)

        def record():
            while not done.is_set():
                with contextlib.suppress(TimeoutError):
                    packets.append(tap.recv(70_000))

        recorder = threading.Thread(target=record)
        recorder.start()
        try:
            yield packets
        finally:
            done.set()
            recorder.join()


def train(folder: Path, encryption: str) -> tuple[str, bytes]:
    """Train on two hosts, of which the first has no Redis. Returns the launcher's output and the traffic."""
    (folder / "ssh").mkdir()
    settings = ("name=wire", "mode.route=all_reduce", "run.steps=20", "run.evaluate_every=0", "run.snapshot_every=0")
    words = [word for setting in settings for word in ("--set", setting)]
    words += ["--encryption", encryption] if encryption else []
    with (
        own_network() as packets,
        commands.serving(is_shared=False),
        contextlib.closing(Sshds(folder / "ssh")) as sshds,
    ):
        launch = Launch(sshds, folder, *words, hosts="host0 redis=host1\nhost1 address=127.0.0.2\n")
        assert launch.end() == 0 and left_in(sshds.home) == [], launch.text
    return launch.text, b"".join(packets)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@needs_sshd
@pytest.mark.skipif(tls_server() is None, reason="no redis-server >= 7 with TLS on PATH")
@pytest.mark.parametrize(
    ("encryption", "line", "readable"),
    [
        ("", "a run key and TLS", set()),
        ("key", "a run key, without TLS", {KEY_NAME, REPLY}),
        ("off", "none", {KEY_NAME, CONTENT, REPLY}),
    ],
    ids=["default", "key", "off"],
)
def test_what_an_eavesdropper_reads(tmp_path, encryption, line, readable):
    """Without TLS the traffic is also all that a Redis stores."""
    with ThreadPoolExecutor(1) as pool:
        text, traffic = pool.submit(train, tmp_path, encryption).result()

    assert f"encryption: {line}" in text
    assert {marker for marker in (KEY_NAME, CONTENT, REPLY) if marker in traffic} == readable
    assert {worker.step for worker in read_run(tmp_path / "run").workers.values()} == {20}
    assert degan.settings.load(tmp_path / "run").security.folder is None
    copied = b"".join(path.read_bytes() for path in (tmp_path / "run").rglob("*") if path.is_file())
    assert b"PRIVATE KEY" not in copied and not re.search(rb"redis://:[\w-]+@", copied)
