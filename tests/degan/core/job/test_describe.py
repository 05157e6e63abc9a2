"""The record of a worker's start by hand: its own Redis, asked without a right and without waiting."""

import json

import pytest
import redis

import degan.settings
from degan.core.job.describe import environment_json
from tests.support.servers import fake_server, free_port, redis_server


def order(url: str, *words: str):
    with redis.Redis.from_url(url) as client:
        return client.execute_command(*words)


def record_of(*urls: str, worker: int = 0) -> dict:
    text = environment_json(degan.settings.load("smoke", [f"peers={json.dumps(urls)}"]), worker, ["a", "b"])
    assert "secret" not in text
    return json.loads(text)


@pytest.mark.slow
def test_the_own_redis_gives_its_name_and_version():
    with redis_server() as url:
        order(url, "CONFIG", "SET", "requirepass", "secret")
        mine = url.replace("//", "//:secret@")
        found = record_of("redis://:secret@nowhere.invalid:1", mine, worker=1)
    assert found["redis"]["kind"] in ("redis", "valkey") and found["redis"]["version"].count(".") == 2
    ends = [each.partition("***@")[2] for each in found["redis"]["urls"]]
    assert ends == ["nowhere.invalid:1", url.removeprefix("redis://")]
    assert found["packages"]["torch"] and found["python"] and found["command"] == ["a", "b"]


@pytest.mark.slow
def test_a_user_with_few_rights_may_ask():
    with redis_server() as url:
        order(url, "ACL", "SETUSER", "worker-0", "on", ">secret", "~degan:*", "-@all", "+ping")
        assert record_of(url.replace("//", "//worker-0:secret@"))["redis"]["version"]
        assert order(url, "ACL", "LOG") == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["none", "fake"])
def test_a_server_without_a_version_is_no_error(kind):
    if kind == "none":
        found = record_of(f"redis://127.0.0.1:{free_port()}")
    else:
        with fake_server() as url:
            found = record_of(url)
    assert set(found["redis"]) == {"kind", "version", "urls"}
    assert kind == "fake" or found["redis"]["version"] is None


@pytest.mark.parametrize("url", ["rediss://localhost:1", "redis://host0:6379"])
def test_tests_connect_to_no_placeholder(monkeypatch, url):
    monkeypatch.setattr("peers.bus.redis.client.connect", lambda *_, **__: pytest.fail("connected"))
    assert record_of(url)["redis"]["version"] is None


def test_workers_that_a_launcher_has_yet_to_place_have_no_urls():
    assert json.loads(environment_json(degan.settings.load("smoke"), 0, []))["redis"] == {
        "kind": None,
        "version": None,
        "urls": [],
    }
