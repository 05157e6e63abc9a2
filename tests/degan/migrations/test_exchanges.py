"""The state of a partial exchange in a checkpoint of degan 0.6.0."""

from degan.migrations import exchanges


def test_a_joiner_keeps_the_round_of_its_join():
    assert exchanges.upgraded({"own_in_flight": {"origin": [2, 40]}})["own_in_flight"]["joined_after"] == 40
    for values in {}, {"own_in_flight": {"origin": None}}, {"own_in_flight": {"joined_after": 7}}:
        assert exchanges.upgraded(values) == values
