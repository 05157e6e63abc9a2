"""Seats: one Redis for all with the names of the sites, and the names in the texts for a person."""

import pytest

import degan.settings
from degan.errors import SettingsError
from degan.settings.seats import expand_relay, with_seat_names
from tests.support.leaves import plain


def test_a_relay_gives_each_seat_the_same_url_with_its_name():
    url = "rediss://relay:6379"
    made = degan.settings.build(plain("seed", peers={"relay": url, "seats": ["hamburg", "berlin"]}))
    assert made.peers == [f"{url}#hamburg", f"{url}#berlin"] and made.seats == ["hamburg", "berlin"]
    assert expand_relay({"relay": url, "seats": 3}) == [url] * 3
    assert degan.settings.build(plain("seed", peers=[f"{url}#a", url])).seats == [], "not all have a name"


@pytest.mark.parametrize(
    ("peers", "words"),
    [
        ({"relay": "rediss://h"}, "peers.seats:"),
        ({"seats": 3}, "peers.relay:"),
        ({"relay": "rediss://h", "seats": 0}, "peers.seats:"),
        ({"relay": "rediss://h", "seats": True}, "peers.seats:"),
        ({"relay": "rediss://h", "seats": ["a", "b c"]}, r"peers.seats\[1\]: .*letters"),
        ({"relay": "rediss://h", "seats": ["a", "a"]}, r"peers.seats\[1\]: the name a is listed twice"),
        ({"relay": "rediss://h", "seats": 2, "ports": 1}, "peers.ports: unknown key"),
        ({"relay": "http://h", "seats": 2}, "not a Redis URL"),
    ],
)
def test_a_relay_that_does_not_fit_is_named_by_its_key(peers, words):
    with pytest.raises(SettingsError, match=words):
        degan.settings.build(plain("seed", peers=peers))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("worker 1 is gone", "berlin is gone"),
        ("workers 0, 1 to finish", "hamburg, berlin to finish"),
        ("worker 7 has come, and 2 workers wait", "worker 7 has come, and 2 workers wait"),
    ],
)
def test_a_text_has_the_names_of_the_sites(text, expected):
    assert with_seat_names(text, ["hamburg", "berlin"]) == expected and with_seat_names(text, []) == text
