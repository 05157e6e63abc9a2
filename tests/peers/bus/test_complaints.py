"""The words of a server: quoted with their code, known ones with cause and fix, as one short printable line."""

import ssl

import pytest
import redis
from hypothesis import given
from hypothesis import strategies as st
from redis.connection import DefaultParser

from peers.bus.redis.diagnosis import MAX_CHARACTERS, diagnose, explain_error, quote
from peers.bus.redis.tls import Access
from tests.support.servers import redis_server

ACCESS = Access(ca="/secrets/ca.crt")
# An error line of a server, and a part of the fix.
LINES = [
    ("OOM command not allowed when used memory > 'maxmemory'.", "raise maxmemory"),
    (
        "MISCONF Redis is configured to save RDB snapshots, but it's currently unable to persist to disk.",
        "CONFIG SET save",
    ),
    ("MISCONF Errors writing to the AOF file: No space left on device", "free disk space"),
    ("READONLY You can't write against a read only replica.", "its primary in `urls`"),
    ("UNBLOCKED force unblock from blocking operation, instance state changed (master -> replica?)", "its primary"),
    ("MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.", "the primary"),
    ("NOAUTH Authentication required.", "redis://:PASSWORD@"),
    ("WRONGPASS invalid username-password pair or user is disabled.", "correct the password"),
    ("NOPERM User x has no permissions to run the 'xadd' command", "ACL LOG"),
    ("DENIED Redis is running in protected mode because protected mode is enabled", "requirepass"),
    ("MOVED 3999 127.0.0.1:6381", "cluster-enabled no"),
    ("ASK 3999 127.0.0.1:6381", "cluster-enabled no"),
    ("CROSSSLOT Keys in request don't hash to the same slot", "cluster-enabled no"),
    ("CLUSTERDOWN Hash slot not served", "cluster-enabled no"),
    ("LOADING Redis is loading the dataset in memory", "`timeout_s`"),
    ("BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.", "SCRIPT KILL"),
    ("NOREPLICAS Not enough good replicas to write.", "min-replicas-to-write"),
    ("ERR max number of clients reached", "maxclients"),
    ("ERR DB index is out of range", "databases"),
    ("ERR SELECT is not allowed in cluster mode", "cluster-enabled no"),
    ("ERR unknown command 'XADD', with args beginning with: 'x'", "rename-command"),
    ("WRONGTYPE Operation against a key holding the wrong kind of value", "another `run`"),
]


@pytest.mark.parametrize(("line", "fix"), LINES)
def test_a_known_error_has_its_code_and_its_fix(line, fix):
    """redis-py takes the code off; the words are the same by either way."""
    code = line.partition(" ")[0]
    for error in (DefaultParser.parse_error(line), redis.ResponseError(line), line):
        words = explain_error(error)
        assert fix in words and (code == "ERR" or words.startswith(code + " ")), words
    assert quote(line) == line
    assert quote(DefaultParser.parse_error(line)) == line.removeprefix("ERR ")


def test_a_pipelines_error_shows_no_command():
    error = redis.ResponseError(r"Command # 2 (HSET k f b'\x00\xff') of pipeline caused error: OOM command not allowed")
    assert quote(error) == "OOM command not allowed"


@given(st.text() | st.binary().map(repr), st.sampled_from(["", "OOM ", "MOVED ", "NOPERM "]))
def test_any_words_are_one_short_printable_line(text, code):
    words = quote(redis.ResponseError(code + text))
    assert words.isprintable() and 0 < len(words) <= MAX_CHARACTERS


@pytest.mark.slow
def test_the_errors_of_a_real_server():
    with redis_server() as url, redis.Redis.from_url(url) as client:
        client.config_set("maxmemory", "1")
        for act in (lambda: client.set("x", "1"), lambda: client.pipeline().hset("x", "f", b"\xff").execute()):
            with pytest.raises(redis.RedisError) as caught:
                act()
            assert explain_error(caught.value).startswith(
                "OOM command not allowed when used memory > 'maxmemory': it is full"
            )


def wrapped(*errors):
    """The error chain of redis-py.

    Each error is raised while the one before it is handled, and a connection error comes last.
    """
    at = None
    for error in (*errors, redis.ConnectionError("Error 1 connecting")):
        error.__context__, at = at, error
    return at


def seen(error, access=ACCESS):
    return diagnose(error, "unix:///none", access).seen


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("[SSL: TLSV13_ALERT_CERTIFICATE_REQUIRED] tlsv13 alert", "it requires a client certificate"),
        (
            "[SSL: TLSV1_ALERT_UNKNOWN_CA] tlsv1 alert unknown ca",
            "it does not know the CA of this worker's certificate",
        ),
        ("[SSL: SSLV3_ALERT_CERTIFICATE_EXPIRED] sslv3 alert", "this worker's certificate has expired"),
        ("[SSL: SSLV3_ALERT_BAD_CERTIFICATE] sslv3 alert", "it rejects this worker's certificate"),
        ("[SSL: WRONG_VERSION_NUMBER] wrong version number", "it does not speak TLS there"),
        ("[SSL: RECORD_LAYER_FAILURE] record layer failure", "it does not speak TLS there"),
        ("[SSL: SOMETHING_NEW] something new", "the TLS handshake failed"),
    ],
)
def test_an_alert_is_explained_in_words(text, why):
    assert seen(wrapped(ssl.SSLError(1, text))).startswith(why)
    # The depth of the chain makes no difference.
    assert seen(wrapped(ssl.SSLError(1, text), OSError("later"))).startswith(why)


@pytest.mark.parametrize(
    ("code", "why"),
    [
        (10, "expired"),
        (62, "host name"),
        (64, "address"),
        (20, "/secrets/ca.crt"),
    ],
)
def test_the_refusal_of_a_certificate_names_the_reason(code, why):
    error = ssl.SSLCertVerificationError(1, "[SSL: CERTIFICATE_VERIFY_FAILED] certificate verify failed")
    error.verify_code, error.verify_message = code, "the system's words"
    found = seen(wrapped(error))
    assert "certificate" in found and why in found and found.endswith("(the system's words)")
    if code == 20:
        assert "this system" in seen(wrapped(error), Access())


@pytest.mark.parametrize(
    "error", [ConnectionRefusedError("refused"), ssl.SSLEOFError(8, "EOF occurred"), TimeoutError("timed out")]
)
def test_a_passing_error_is_waited_for(error):
    assert diagnose(wrapped(error), "unix:///none", ACCESS).may_pass


def test_a_circle_of_causes_has_an_end():
    one, other = OSError("one"), OSError("other")
    one.__context__, other.__context__ = other, one
    assert seen(one) == "one"
