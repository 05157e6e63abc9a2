"""The URL of a node: taken as all parts of degan read it, or refused by its part, never with its password."""

import string
from urllib.parse import quote, unquote, urlsplit

import pytest
import redis
from hypothesis import example, given
from hypothesis import strategies as st

import degan.settings
from degan.errors import SettingsError, without_passwords
from degan.settings.redis_urls import Address, normalise_url, parse

ENCODED = "percent-encoded: # as %23"


def refused(url: str) -> str:
    """The message of the refusal."""
    with pytest.raises(SettingsError) as caught:
        normalise_url(url, "peers[0]")
    message = str(caught.value)
    assert message.startswith("peers[0]: ") and message.isprintable()
    return message


# --- what a URL may be ------------------------------------------------------------------------------

GOOD = {
    "redis://h": Address("redis", "h", 6379, 0, ""),
    "redis://h:1/": Address("redis", "h", 1, 0, ""),
    "rediss://user:p%23%2F@h.example:65535/12": Address("rediss", "h.example", 65535, 12, ""),
    "redis://:a:b@10.0.0.1": Address("redis", "10.0.0.1", 6379, 0, ""),
    "redis://[::1]:7000/2": Address("redis", "::1", 7000, 2, ""),
    "redis://my_host:1?socket=/run/a@b.sock": Address("redis", "my_host", 1, 0, "/run/a@b.sock"),
    "redis://:p%40@h:1/3?socket=/run/a%20b.sock": Address("redis", "h", 1, 3, "/run/a b.sock"),
    "unix:///run/a@b.sock?db=4": Address("unix", "", 0, 4, "/run/a@b.sock"),
    "unix://user:pw@/run/x": Address("unix", "", 0, 0, "/run/x"),
}


@pytest.mark.parametrize("url", GOOD)
def test_a_url_that_fits_stays_as_it_is(url):
    assert normalise_url(url, "x") == url and parse(url, "x") == GOOD[url]


@pytest.mark.parametrize(
    ("written", "read"),
    [
        ("REDIS://h:1", "redis://h:1"),
        ("Rediss://H", "rediss://H"),
        ("  redis://h:1 \n", "redis://h:1"),
        ("redis://:pä@h", "redis://:p%C3%A4@h"),
    ],
)
def test_a_url_is_read_as_people_mean_it(written, read):
    assert normalise_url(written, "x") == read
    settings = degan.settings.build(
        {"name": "a", "data": {"name": "digits"}, "model": {"name": "mlp"}, "peers": ["redis://a", written]}
    )
    assert settings.peers == ["redis://a", read]


# --- passwords --------------------------------------------------------------------------------------


@pytest.mark.parametrize("bad", ["#", "/", "?", "[", "]", "@", "%", "%z", " ", "/1?a=", "#?/", "@@"])
@pytest.mark.parametrize(
    "form", ["redis://:{}@127.0.0.1:27100", "rediss://user:{}@h/1", "unix://:{}@/run/x", "redis://{}:p@h"]
)
def test_a_password_with_a_character_of_urls_must_be_encoded(form, bad):
    message = refused(form.format(f"sEcr{bad}Tword"))
    assert ENCODED in message and "sEcr" not in message and "Tword" not in message
    assert parse(form.format(quote(f"sEcr{bad}Tword", safe="")), "x")


PASSWORDS = st.text(alphabet=string.digits + "aZ" + string.punctuation + " ä", min_size=1, max_size=12)


@given(PASSWORDS)
@example("12/34")
@example("12?socket=/x")
@example("1?a=b&c")
def test_any_password_is_the_one_that_redis_py_sends_or_is_refused_without_a_word_of_it(password):
    try:
        url = normalise_url(f"redis://:pW{password}Wq@h:1/3", "x")
    except SettingsError as error:
        assert "pW" not in str(error) and "Wq" not in str(error)
    else:
        sent = redis.connection.parse_url(url)
        assert sent["host"] == "h" and sent["port"] == 1 and sent["db"] == 3
        assert sent["password"] == unquote(f"pW{password}Wq") and urlsplit(url).port == 1
    sent = redis.connection.parse_url(normalise_url(f"redis://:{quote(password, safe='')}@h:1", "x"))
    assert sent["password"] == password


@given(PASSWORDS, st.sampled_from(["redis", "REDISS", "unix"]))
def test_no_message_has_the_password_of_a_url(password, scheme):
    password = password.replace(" ", "")
    secret = f"sEc{password}reT"
    shown = str(degan.settings.UsageError(f"cannot use {scheme}://me:{secret}@h:1,redis://a:1 or redis://:{secret}@b"))
    assert "sEc" not in shown and "reT" not in shown and shown.endswith("@b") and "me:***@h:1" in shown
    assert without_passwords("redis://a:1/0 and x@y") == "redis://a:1/0 and x@y"


@pytest.mark.parametrize("login", [":", "me:", "me.x:", ":12 ", "me:12a "])
@pytest.mark.parametrize("secret", ["sEc reT", "sE c@ re@T", "sEc /6379: reT"])
def test_no_message_has_a_password_with_spaces(login, secret):
    for host in ("h:1", "[::1]:1", "/run/x"):
        found = without_passwords(f"cannot use redis://{login}{secret}@{host},redis://:{secret}@b: no")
        assert found.startswith("cannot use redis://") and found.endswith(",redis://:***@b: no"), found
        assert f"***@{host}" in found and "sE" not in found and "reT" not in found


@pytest.mark.parametrize(
    "text",
    [
        "redis://h:6379 and x@y",
        "redis://h:6379: x@y",
        "redis://h:6379/1 and x@y",
        "'redis://h:6379' of x@y",
        "redis://h: no answer for x@y",
        "write redis://host:port, or ask x@y",
        "redis://[::1]:6379 and x@y",
        "unix:///run/x: no such file, x@y",
        "redis://:some\nx@y",
        "redis://:some words @ noon",
    ],
)
def test_an_address_behind_a_url_stays_as_it_is(text):
    assert without_passwords(text) == text
    assert without_passwords("redis://:word@h of x@y") == "redis://:***@h of x@y"


@pytest.mark.parametrize("hint", ["write redis://:PASSWORD@host:port in `peers`", "redis://USER:PASSWORD@host:6379"])
def test_the_url_of_a_hint_stays_as_it_is(hint):
    assert str(degan.settings.UsageError(hint)) == hint
    for url in ("redis://:password@host:1", "redis://:PASSWORD1@host:1", "redis://me:PASSWORD@host:1"):
        assert (
            "***@host:1" in str(degan.settings.UsageError(url))
            and "pass" not in str(degan.settings.UsageError(url)).lower()
        )


# --- other parts ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("", "not a Redis URL; write redis://host:6379"),
        ("localhost:6379", "not a Redis URL"),
        ("http://h", "not a Redis URL"),
        ("redis:/h", "not a Redis URL"),
        ("redis://h:1?ssl=true", "unknown option 'ssl'; known: socket; rediss:// is Redis with TLS"),
        ("redis://h?ssl_cert_reqs=required", "unknown option 'ssl_cert_reqs'; known: socket; rediss:// is Redis"),
        ("rediss://h?ssl_cert_reqs=maybe", "ssl_cert_reqs of a rediss:// URL must be required, optional or none"),
        ("rediss://h?ssl=false", "option ssl of"),
        ("rediss://h?ssl_ca_certs=", "option ssl_ca_certs"),
        ("rediss://h?ssl_keyfile=k", "ssl_keyfile needs ssl_certfile"),
        ("rediss://h?ssl_password=sEcret", "unknown option 'ssl_password'; known: socket, ssl, ssl_cert_reqs"),
        ("redis://h?decode_responses=True", "unknown option 'decode_responses'; known: socket"),
        ("redis://h?max_connections=2&socket=/x", "unknown option 'max_connections'"),
        ("redis://h?db=3", "unknown option 'db'; known: socket; the database goes after the port"),
        ("redis://h?password=sEcret", "unknown option 'password'"),
        ("redis://h?sEcret", "an option without a value; known: socket"),
        ("unix:///x?socket=/y", "unknown option 'socket'; known: db"),
        ("unix:///x?db=one", "its database is not a number"),
        ("redis://h?socket=/a&socket=/b", "the option socket is given twice"),
        ("redis://h?socket=run/x", "?socket=/run/redis.sock"),
        ("redis://h?socket=", "?socket=/run/redis.sock"),
        ('redis://h?socket=/x"%0Aport', "?socket=/run/redis.sock"),
        ("redis://", "no host"),
        ("redis://:6379", "no host"),
        ("redis:///3", "no host"),
        ("redis://:sEcret@", "no host"),
        ("redis://h:0", "its port is not a number from 1 to 65535"),
        ("redis://h:65536", "its port is not a number"),
        ("redis://h:", "its port is not a number"),
        ("redis://user:sEcret", "its port is not a number"),
        ("redis://h:٣", "its port is not a number"),
        ("redis://h/sEcret", "its database is not a number"),
        ("redis://h/-1", "its database is not a number"),
        ("redis://h#s!cret", "not a valid seat name"),
        ("redis://::1:6379", "put an IPv6 address in brackets"),
        ("redis://[h]:1", "no IPv6 address in the brackets"),
        ("redis://[::1", "put an IPv6 address in brackets"),
        ("redis://[::1]1", "no IPv6 address in the brackets"),
        ("redis://[fe80::1%eth0]:1", "no IPv6 address in the brackets"),
        ("redis://hö", "the host is missing or invalid"),
        ("redis://a b", "must not contain spaces or control characters"),
        ("redis://a\x7f", "must not contain spaces or control characters"),
        ("redis://a\udcff", "must not contain spaces or control characters"),
        ("unix://run/redis.sock", "write three slashes: unix:///run/redis.sock"),
        ("unix://", "the socket path is missing"),
        ("unix:///", "the socket path is missing"),
    ],
)
def test_a_part_that_does_not_fit_is_refused_by_its_name(url, message):
    found = refused(url)
    assert message in found and "sEcret" not in found
