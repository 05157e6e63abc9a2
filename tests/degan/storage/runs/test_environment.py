"""The record of a start: its host, its software, its Redis, and no password."""

import json
import socket
import sys

from degan.storage.runs import environment

REDIS = {"kind": "redis", "path": "/usr/bin/redis-server", "version": "7.0.15", "urls": ["redis://a", "redis://b"]}


def test_the_record_of_a_start(monkeypatch):
    monkeypatch.setattr(environment, "_git_state", lambda: None)
    record = json.loads(environment.describe(["python", "-m", "launch"], REDIS))
    assert record["redis"] == REDIS
    assert record["command"] == ["python", "-m", "launch"] and record["host"] == socket.gethostname()
    assert record["packages"]["msgspec"] and "not-there" not in record["packages"] and record["git"] is None
    assert record["python"] == ".".join(map(str, sys.version_info[:3])) and record["cores"] >= 1


def test_no_record_has_a_password(monkeypatch):
    monkeypatch.setattr(environment, "_git_state", lambda: None)
    urls = ["redis://:secret@a:1", "REDISS://me:sec@ret@b:2", "unix://me:secret@/run/redis.sock"]
    text = environment.describe(["degan", "worker", "--set", f"peers=[{urls[0]}, {urls[1]}]"], {"urls": urls})
    record = json.loads(text)
    assert "secret" not in text and "ret@" not in text
    assert [url.partition("***")[2] for url in record["redis"]["urls"]] == ["@a:1", "@b:2", "@/run/redis.sock"]
    assert record["command"][-1].count("***@") == 2


def test_the_state_of_the_code_that_was_started(tmp_path, monkeypatch):
    answers = {"rev-parse": "abc", "status": " M file"}
    monkeypatch.setattr(environment, "ROOT", tmp_path)
    assert environment._git_state.__wrapped__() is None
    (tmp_path / ".git").mkdir()
    monkeypatch.setattr(environment, "_run_git", lambda word, *rest: answers[word])
    assert environment._git_state.__wrapped__() == {"commit": "abc", "changed": True}
    answers["status"] = ""
    assert environment._git_state.__wrapped__() == {"commit": "abc", "changed": False}


def test_the_launchers_record_gets_the_devices_of_its_workers(tmp_path):
    (tmp_path / "environment.json").write_text('{"host": "a", "device": null}')
    assert environment.add_devices(tmp_path) == ""
    # The last worker is of a release that names no device.
    for worker, device in {0: "cuda:0 (A100)", 2: "cpu", 10: "cuda:0 (A100)", 11: None}.items():
        (tmp_path / f"w{worker}").mkdir()
        (tmp_path / f"w{worker}" / "environment.json").write_text(json.dumps({"device": device} if device else {}))

    devices = "w0, w10: cuda:0 (A100); w2: cpu"
    assert environment.add_devices(tmp_path) == devices
    assert json.loads((tmp_path / "environment.json").read_text()) == {"host": "a", "device": devices}
    assert environment.devices_of({0: {"device": "cpu"}, 1: {"device": "cpu"}}) == "cpu"
