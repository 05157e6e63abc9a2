"""The recommendation for measured links: its promises for any input, and the cost of given settings."""

import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

import degan.settings
from degan.planning.links import MAX_PASS_STEPS, for_recipe, recommend, training_share, useful_share
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.worker import doctor_links
from peers.doctor.link import Link
from tests.degan.settings.test_recipes import write

FAR = Link(0.1, 12.5e6)
UNEQUAL = 0.1, 0.1, 0.2, 0.3


def powers(low, high):
    return st.floats(low, high).map(lambda exponent: 10**exponent)


def mode_of(values):
    experiment = {"name": "a", "peers": 4, "data": {"name": "digits"}, "model": {"name": "dcgan"}, "mode": values}
    return degan.settings.build(experiment).mode


@pytest.mark.slow
@given(
    links=st.lists(st.builds(Link, powers(-2, -0.5), powers(5, 9)), min_size=1, max_size=4),
    workers=st.integers(2, 64),
    values=powers(3, 9).map(int),
    step_s=powers(-3, 0),
    is_gan=st.booleans(),
)
def test_a_part_fits_a_pass_and_the_delay_is_no_longer_than_needed(links, workers, values, step_s, is_gan):
    advice, reason, _ = recommend(links, workers, values, step_s, is_gan)
    round_trip_s = max(link.round_trip_s for link in links)
    bytes_s = min(link.bytes_s for link in links)
    if not advice:
        assert round_trip_s + 2 * values / bytes_s <= step_s
        return

    mode = mode_of(advice)
    part_s = values * {"int8": 1, "float16": 2}[mode.codec] / mode.parts / bytes_s
    times_s = {
        "direct": round_trip_s + (workers - 1) * part_s,
        "all_reduce": 3 * round_trip_s + (2 - 2 / workers) * part_s,
    }
    taken_s = times_s[mode.route]
    assert taken_s <= times_s["direct"]
    assert ("dead worker" in reason) == (12 * mode.local_time_s <= 10)
    assert 1.99 * taken_s <= mode.local_time_s and step_s < mode.local_time_s
    assert mode.local_time_s <= max(2 * taken_s, (3 if is_gan else 12) * step_s) + 0.0011
    assert mode.slack == 2 and f"delay of {2 * mode.local_time_s / step_s:,.0f} steps" in reason
    assert advice["name"] == ("partial_exchange" if is_gan else "streaming_diloco")
    assert training_share(mode, links, workers, values, step_s) == 1


@pytest.mark.parametrize(
    ("workers", "values", "route"),
    [(2, 10**9, "direct"), (16, 10**5, "direct"), (4, 10**8, "all_reduce"), (16, 10**7, "all_reduce")],
)
def test_the_all_reduce_is_for_many_workers_and_large_models(workers, values, route):
    assert recommend([FAR], workers, values, 0.05, False).mode["route"] == route


@pytest.mark.parametrize(("step_s", "pass_s", "delay"), [(0.1, 1.2, 24), (0.02, 1.0, 100), (0.0198, 1.0, 101)])
def test_a_delay_above_100_steps_may_not_pay(step_s, pass_s, delay):
    """A part of 5 MB travels for 0.5 s."""
    advice = recommend([FAR], 2, 10**7, step_s, False)
    assert advice.mode["local_time_s"] == pass_s and f"delay of {delay} steps" in advice.reason
    assert advice.may_not_pay == ("one machine" in advice.reason) == (delay > 100)


@pytest.mark.parametrize("is_gan", [False, True])
def test_a_fast_near_link_changes_nothing_but_one_far_host_does(is_gan):
    near = Link(0.0002, 1.2e9)
    assert recommend([near, near], 4, 10**6, 0.02, is_gan).mode == {}
    assert recommend([near, FAR], 4, 10**6, 0.02, is_gan).mode


@pytest.mark.parametrize(
    ("mode", "share"),
    [
        # A step takes 0.02 s. A whole model in float16 takes 0.04 s from each of three peers.
        ({"name": "partial_exchange", "parts": 1, "slack": 0}, 0.02 / (0.02 + 0.1 + 0.12)),
        ({"name": "partial_exchange", "parts": 4, "slack": 2}, 0.02 / (0.1 / 2 + 0.03)),
        ({"name": "partial_exchange", "parts": 4, "slack": 50}, 0.02 / (0.1 / 50 + 0.03)),
        ({"name": "streaming_diloco", "local_steps": 25}, 1),
        ({"name": "diloco", "local_steps": 50, "codec": "float16"}, 1 / (1 + 2 * 0.22)),
        ({"name": "diloco", "local_steps": 50, "codec": "float16", "route": "all_reduce"}, 1 / (1 + 0.3 + 0.06)),
        ({"name": "gossip"}, None),
    ],
)
def test_the_share_of_time_in_training(mode, share):
    assert training_share(mode_of(mode), [FAR], 4, 250_000, 0.02) == pytest.approx(share)


@pytest.mark.parametrize(
    ("mode", "share"),
    [({}, 8 / 17), ({"local_time_s": 0.2}, 12 / 17), ({"local_time_s": 0.3}, 1), ({"slack": None}, 1)],
)
def test_the_share_of_their_possible_steps_that_unequal_workers_take(mode, share):
    assert useful_share(mode_of({"name": "partial_exchange"} | mode), [FAR], 1000, UNEQUAL) == pytest.approx(share)


@pytest.mark.parametrize(
    ("link", "steps_s", "expected"),
    [
        (FAR, [0.18] * 4, (2, 1, None)),
        (FAR, [0.08] * 4, (2, 2, None)),
        (Link(0.01, 2e6), [0.18] * 4, (4, 1, None)),
        (FAR, [0.02] * 4, (2, 1, 0.18)),
        (FAR, [0.1, 0.1, 0.1, 0.2], (2, 1, 0.24)),
    ],
)
def test_gradients_get_the_shortest_delay_that_keeps_workers_busy(link, steps_s, expected):
    mode = mode_of({"name": "partial_exchange", "exchange": "gradients", "codec": "int8"})
    assert tuple(for_recipe(mode, [link], 400_000, steps_s).mode.values()) == expected


@pytest.mark.parametrize(
    ("exchange", "round_trip_s", "slowest_s", "pass_s"),
    [
        ("parameters", 0.1, 0.11, None),
        ("parameters", 0.1, 0.12, 0.14),
        # These would have longer passes, or another rule.
        ("parameters", 0.22, 0.12, None),
        ("gradients", 0.1, 0.12, None),
    ],
)
def test_slightly_unequal_hosts_get_passes_where_these_cost_no_quality(exchange, round_trip_s, slowest_s, pass_s):
    mode, link = PartialExchange(exchange=exchange, codec="sign"), FAR._replace(round_trip_s=round_trip_s)
    assert for_recipe(mode, [link], 400_000, [0.1, 0.1, 0.1, slowest_s]).mode["local_time_s"] == pass_s


@given(
    link=st.builds(Link, powers(-3, -0.5), powers(5, 9)),
    steps_s=st.lists(powers(-2.5, 0), min_size=2, max_size=8),
    values=powers(4, 7).map(int),
)
def test_updates_keep_any_hosts_busy_and_a_long_pass_is_a_warning(link, steps_s, values):
    mode = PartialExchange(codec="sign")
    advice = for_recipe(mode, [link], values, steps_s)
    assert useful_share(replace(mode, **advice.mode), [link], values, steps_s) >= 0.8
    assert advice.may_not_pay == (round((advice.mode["local_time_s"] or 0) / min(steps_s)) > MAX_PASS_STEPS)


@pytest.mark.parametrize(
    ("link", "steps_s", "said"),
    [
        # A part takes 0.034 s to each peer, so six peers leave 84% of the steps, and seven 72%.
        (Link(0.01, 1.25e6), [0.17] * 8, "; the links are too slow for 8 workers, and more than 7 may gain little"),
        (Link(0.01, 1.25e6), [0.17] * 7, None),
        # Half a round trip adds to each step: four peers leave 91%, and five 78%.
        (Link(0.1, 1.25e6), [0.17] * 8, "; the links are too slow for 8 workers, and more than 5 may gain little"),
        (Link(0.01, 1.25e6), [0.17] * 7 + [0.5], None),
        # Fewer workers would wait as long for the round trip.
        (Link(1, 1e9), [0.17] * 8, None),
    ],
)
def test_the_advice_says_for_how_many_workers_the_links_suffice(link, steps_s, said):
    reason = for_recipe(PartialExchange(codec="sign"), [link], 1_300_000, steps_s).reason
    assert reason.endswith(said) if said else "too slow" not in reason


def doctored(source, overrides, steps_s):
    """The settings with the doctor's options, to which it then adds none."""

    def options(settings):
        in_parts = for_recipe(doctor_links.partitioned(settings).mode, [FAR], 400_000, steps_s)
        return shlex.split(doctor_links.findings(settings, {"b to a": FAR}, [], 800_000, 0.3, in_parts)[-1].fix)[1::2]

    changed = degan.settings.load(source, [*overrides, *options(degan.settings.load(source, overrides))])
    assert options(changed) == []
    return changed


def test_only_partial_exchange_is_partitioned():
    assert doctor_links.partitioned(degan.settings.load("detail", ["peers=4", "mode.name=federated"])) is None


@pytest.mark.costly(in_ci=3)
@pytest.mark.parametrize("kind", ["photos", "drawings"])
@pytest.mark.parametrize(
    "overrides", [[], ["recipe_exchange=weight_parts", "mode.local_time_s=1"], ["recipe_exchange=whole_gradients"]]
)
def test_the_doctors_options_bring_the_recipe_back_or_give_unequal_hosts_passes(tmp_path, kind, overrides):
    file = write(tmp_path, kind)
    usual, equal = degan.settings.load(file), doctored(file, overrides, [0.18] * 4)
    assert (equal.mode, equal.optimiser, equal.keep_local) == (usual.mode, usual.optimiser, usual.keep_local)
    mode = doctored(file, overrides, UNEQUAL).mode
    assert (mode.parts, mode.slack, mode.local_time_s, mode.codec) == (2, 1, 0.36, usual.mode.codec)
