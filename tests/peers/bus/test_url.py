"""The URL of a node: its place, and the two ways to it."""

import pytest

from peers.bus.redis.url import RedisUrl
from peers.errors import UnreachableError


@pytest.mark.parametrize(
    ("spellings", "place", "text"),
    [
        (["redis://h", "redis://:word@h:6379/0?x=1", "redis://H/?socket=/run/r"], ("h", 6379, 0), "h:6379"),
        (["rediss://h:7/3"], ("h", 7, 3), "h:7"),
        (["redis://:word@"], ("localhost", 6379, 0), "localhost:6379"),
        (["unix:///run/a%20b", "unix://me:word@/run/a%20b?db=0"], ("/run/a b", 0, 0), "/run/a b"),
        (["unix:///run/r?db=3"], ("/run/r", 0, 3), "/run/r"),
    ],
)
def test_two_spellings_of_a_node_are_one_place(spellings, place, text):
    for url in map(RedisUrl.of, spellings):
        assert (url.place, str(url)) == (place, text)
        assert "word" not in f"{url} {url!r}"


def test_only_the_nodes_own_worker_uses_its_socket():
    url = RedisUrl.of("redis://h:7/3?socket=/run/a%20b")
    assert (url.far, url.near) == ("redis://h:7/3", "unix:///run/a%20b?db=3")
    assert RedisUrl.of("redis://me:pw@h/0?socket=/run/r").near == "unix://me:pw@/run/r?db=0"
    for plain in ("redis://h:7/3", "unix:///run/r"):
        assert RedisUrl.of(plain).far == RedisUrl.of(plain).near == plain


def test_a_login_and_tls_are_seen():
    assert [RedisUrl.of(url).has_login for url in ("redis://h", "redis://:word@h", "unix://me@/run/r")] == [0, 1, 1]
    assert RedisUrl.of("rediss://h").is_tls and not RedisUrl.of("redis://h").is_tls


@pytest.mark.parametrize("url", ["redis://:word@h:port", "redis://:word@h:70000", "redis://:word@[::1"])
def test_a_url_that_is_none_is_named_without_its_password(url):
    with pytest.raises(UnreachableError, match="Redis URL") as caught:
        RedisUrl.of(url)
    assert "word" not in str(caught.value)
