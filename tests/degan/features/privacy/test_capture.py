"""All that workers with noise write to their Redis, captured on the wire for two datasets: only noised vectors differ.

The noise has a seed, so both runs add the same. Two vectors then differ by no more than the clip allows, which is far
less than a step of the training.
"""

import contextlib
import io
import json
import re
import socket
import socketserver
import threading
from collections import defaultdict
from urllib.parse import urlsplit

import msgpack
import numpy as np
import pytest
import torch
from PIL import Image

from degan.core.job.process.origin import ProcessContext
from degan.core.job.process.signals import Signals, ThreadSignals
from degan.storage.artifacts.checkpoints import Checkpoint, Checkpoints
from degan.worker.__main__ import main
from tests.support.fleets import in_threads

STEPS, CLIP, STD = 3, 1e-5, 0.01
LATE = """
from degan.algorithms import OnGraph

class Late(OnGraph):
    def step(self):
        self.model = self.exchange(model=self.model).mean("model")
        self.train()
        self.note(brightness=float(next(self.data(1)).samples.mean()))
"""
# Commands that write no content, and fields that depend on the clock or are random.
READS = {"HELLO", "CLIENT", "PING", "INFO", "CONFIG", "SELECT", "ACL", "COMMAND", "TIME", "ROLE", "MEMORY", "SCAN"}
READS |= {"GET", "MGET", "HGET", "HMGET", "XREAD", "XRANGE", "XREVRANGE", "XLEN", "XINFO", "TTL", "PTTL", "EXISTS"}
READS |= {"WATCH", "UNWATCH", "MULTI", "EXEC", "EXPIRE", "PEXPIRE", "DEL", "HDEL", "XTRIM"}
OF_THE_MOMENT = {"incarnation", "beat", "heard", "seen", "phase", "step", "received_bytes", "live_peers"}


@contextlib.contextmanager
def tap(url):
    """A port that leads to a Redis, and the bytes that each connection has written to it."""
    written: list[bytearray] = []

    def copy(source, target, kept):
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                kept += data
                target.sendall(data)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self):
            written.append(kept := bytearray())
            with socket.create_connection((urlsplit(url).hostname, urlsplit(url).port)) as server:
                back = threading.Thread(target=copy, args=(server, self.request, bytearray()), daemon=True)
                back.start()
                copy(self.request, server, kept)
                back.join()

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as proxy:
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, args=(0.02,), daemon=True).start()
        yield f"redis://127.0.0.1:{proxy.server_address[1]}", written
        proxy.shutdown()


def commands(written):
    for data in written:
        stream = io.BytesIO(data)
        while line := stream.readline():
            yield [stream.read(int(stream.readline()[1:]) + 2)[:-2] for _ in range(int(line[1:]))]


def steady(fields):
    return {name: "" if name in OF_THE_MOMENT else value for name, value in fields.items()}


def captured(written):
    """The vectors by their place, and all other contents as a set of texts."""
    vectors, others = {}, set()
    for command, *words in commands(written):
        if command.decode().upper() in READS or b":doctor:" in words[0]:
            continue
        _, _, worker, *rest = words[0].decode().split(":")
        if command == b"XADD" and words[-3] == words[-1] == b"":
            others.add(f"{worker} {rest[1:]} the end of round {words[-5]}")
        elif command == b"XADD":
            header, payload = msgpack.unpackb(words[-3]), words[-1]
            # The checksum is one of the payload.
            place = worker, *rest[1:], str(header | {"z": ""})
            if header["c"] == "map":
                others.add(f"{place} {payload}")
            else:
                vectors[place] = np.frombuffer(payload, "<f4")
        elif rest == ["lease"]:
            others.add(f"lease {steady(msgpack.unpackb(words[1], strict_map_key=False))}")
        elif rest == ["news"]:
            news = json.loads(words[1])
            if news == {"stats": {}, "metrics": {}}:
                continue  # Of a heartbeat between the first evaluation and the first step.
            # A heartbeat may come after any step, and the bytes so far are those of the messages above.
            others.add(f"news {news | {'stats': steady(news['stats']) | {'sent_bytes': ''}}}")
        elif rest in (["incarnation"], ["finished"]):
            # A mark names its history by the random incarnations of all workers.
            others.add(f"{worker} {rest} {re.sub(b'|'.join(_incarnations(written)), b'', words[1])}")
        else:
            others.add(f"{worker} {command} {rest[1:]} {words[1:]}")
    return vectors, others


def _incarnations(written):
    return {words[1].split(b":")[3] for words in commands(written) if words[0] == b"HSET" and b":state" in words[1]}


def images(folder, counts, seed):
    random = np.random.default_rng(seed)
    for name, count in zip(("ill", "normal"), counts, strict=True):
        (folder / name).mkdir(parents=True)
        for number in range(count):
            pixels = random.integers(0, 100 * seed, (8, 8), dtype=np.uint8)
            Image.fromarray(pixels).save(folder / name / f"{number}.png")


def run(tmp_path, redis_url, dataset, mode, split, networks):
    """Two workers from their start to the final model, through a tap."""
    folder = tmp_path / str(dataset)
    images(folder / "data", (20, 20 * dataset), dataset)
    (folder / "late.py").write_text(LATE)
    with tap(redis_url) as (url, written):
        settings = {
            "name": tmp_path.name[-30:].replace("_", "-").strip("-"),
            # A database for each run, since the name is agreed on.
            "peers": [f"{url}/{dataset}"] * 2,
            "data": {"name": "folder", "root": str(folder / "data"), "batch_size": 4, "split": {"kind": split}},
            "optimiser": {"lr": 0.1, "generator_lr": 0.1, "discriminator_lr": 0.1},
            "mode": mode,
            "run": {"steps": STEPS, "log_every": 1, "evaluate_every": int("classifier" in networks)},
        }
        (folder / "run.yaml").write_text(json.dumps(settings | networks))

        def work(worker):
            words = [str(worker), "--config", str(folder / "run.yaml"), "--out", str(folder / "out")]
            words += ["--code", str(tmp_path / "1" / "late.py")] * (mode["name"] == "late")
            said = io.StringIO()
            assert main(words, ProcessContext(signals=ThreadSignals(Signals()), stream=said)) == 0, said.getvalue()

        in_threads([lambda: work(0), lambda: work(1)], 100)
    return captured(written)


CLASSIFIER = {"classifier": {"name": "logistic", "image_size": 8}}
GAN = {"model": {"name": "mlp", "latent": 2, "hidden": 4, "image_size": 8}}
LOCAL = {"keep_local": ["discriminator"], "regularisation": {"spectral_norm": True}}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("algorithm", "noise", "split", "networks"),
    [
        ("gossip", {"kind": "gaussian"}, "own", CLASSIFIER),
        ("gossip", {"kind": "zip", "own_noise": True}, "iid", CLASSIFIER),
        ("gossip", {"kind": "gaussian"}, "own", GAN | LOCAL),
        ("late", {"kind": "gaussian"}, "own", GAN),
    ],
    ids=["own", "zip", "local", "late"],
)
def test_only_noised_vectors_differ(tmp_path, monkeypatch, redis_url, algorithm, noise, split, networks):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    mode = {"name": algorithm, "graph": {"kind": "ring"}, "noise": noise | {"std": STD, "clip": CLIP, "seed": 1}}
    (vectors, others), (vectors_2, others_2) = (
        run(tmp_path, redis_url, dataset, mode, split, networks) for dataset in (1, 2)
    )

    assert others == others_2
    assert all(any(word in text for text in others) for word in ("lease", "news", "hello", "goodbye", "counters"))

    assert vectors.keys() == vectors_2.keys()
    by_board = defaultdict(list)
    for place, vector in vectors.items():
        by_board["result" in place].append(np.linalg.norm(vector - vectors_2[place]))
    for distances in (by_board[False], by_board[True]):
        assert 0 < max(distances) <= 2 * CLIP * STEPS * 1.05


@pytest.mark.parametrize("best", [1, 2, 4])
def test_the_checkpoints_in_a_hello_do_not_tell_which_one_scored_best(tmp_path, best):
    checkpoints, tensors = Checkpoints(tmp_path, keep=2, hides_best=True), {"w": torch.zeros(1)}
    for step in range(1, 5):
        checkpoints.save(Checkpoint(step, tensors, tensors, {"score": float(step != best)}, {}))
    assert checkpoints.intact_steps() == [3, 4]
    assert checkpoints.best_step() == best
