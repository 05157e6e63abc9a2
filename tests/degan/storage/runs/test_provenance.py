"""Whose a record is, after the seats of a study have changed their order."""

import pytest
from msgspec.structs import replace

import degan.settings
from degan.storage.runs import provenance


@pytest.mark.parametrize(
    ("writers", "expected"),
    [("cab", {"a": 1, "b": 2, "c": 0}), ("xab", {"a": 1, "b": 2}), ("bb", {"b": 1})],
    ids=["reordered", "a former seat", "one seat twice"],
)
def test_a_record_belongs_to_the_seat_that_wrote_it(writers, expected):
    settings = replace(degan.settings.load("digits"), peers=[f"redis://localhost:6379/0#{seat}" for seat in "abc"])
    found = {slot: replace(provenance.of(settings, 0), seat=seat) for slot, seat in enumerate(writers)}
    assert provenance.slots_by_seat(settings, found) == expected
