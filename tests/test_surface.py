"""Programs written against the last release keep working."""

import pytest

from degan.algorithms import AllExchange
from tests.golden import surface

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def now():
    return surface.found()


def test_nothing_of_the_last_release_is_gone(now):
    assert surface.missed(surface.kept(), now) == []


def test_each_kind_of_loss_is_seen(now):
    """As after a release that had more than there ever was."""
    kept = surface.kept()
    kept["surface"]["degan locally"] = {"gives": [], "needs": []}
    kept["surface"]["degan local"]["gives"].append("--port takes several")
    kept["surface"]["degan.train"]["needs"].remove("(0: experiment)")
    kept["settings"]["mode.gossip.slack"] = {"default": [1], "takes": [1, -1]}
    kept["settings"]["mode.gossip.slik"] = {"default": [], "takes": []}
    assert [line.split(" - ")[0] for line in surface.missed(kept, now)] == [
        "degan local: --port takes several is gone",
        "degan.train: (0: experiment) has to be given",
        "degan locally: gone",
        "mode.gossip.slack: the default is [0], and was [1]",
        "mode.gossip.slack: -1 is refused: Expected `int` >= 0",
        "mode.gossip.slik: gone",
    ]


def test_a_backend_without_methods_in_place_falls_back_to_copying():
    """`AllExchange` is no part of `surface.json`, but was released in `degan.algorithms`."""

    class Backend(AllExchange):
        pass

    assert Backend().combine_in_place() is False and Backend().agree_in_place() is False
