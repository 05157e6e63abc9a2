"""A model that does not fit on a board is refused from the settings alone."""

import pytest

from degan.core.runtime import requirements
from degan.errors import UsageError
from peers.codecs.registry import CODECS
from tests.degan.library.teams import Team, settings_of


def test_the_limit_counts_all_vectors_of_a_message():
    model = 4_200_000_000, CODECS["raw"]
    requirements.check_board([model, model])
    with pytest.raises(UsageError, match="12,600,000,000 values .* at most 8,5"):
        requirements.check_board([model] * 3)


@pytest.mark.parametrize("name", ["diloco", "dpsgd"])
def test_a_runner_is_refused_before_it_meets_its_peers(name, monkeypatch):
    monkeypatch.setattr(requirements, "MAX_ENTRIES", 1)
    with pytest.raises(UsageError, match="in one message"):
        Team(settings_of(name))
