"""Any algorithm can declare that it mixes generators; no name decides it."""

import pytest

import degan.settings
from degan.algorithms import OnEnd
from degan.errors import UsageError
from degan.library.mixture import Mixture
from degan.settings import algorithms


class Blend(OnEnd):
    mixes_generators = True


class Derived(Mixture):
    pass


class Plain(Mixture):
    mixes_generators = False


def settings_of(algorithm, **blocks):
    own = algorithms.class_settings(algorithm)
    return degan.settings.build(
        {"name": "mix", "peers": 2, "data": {"name": "mnist"}, "mode": {"name": next(iter(own))}} | blocks, own=own
    )


@pytest.mark.parametrize(("algorithm", "mixes"), [(Mixture, True), (Blend, True), (Derived, True), (Plain, False)])
def test_a_conditional_generator_records_its_classes_where_it_will_be_mixed(algorithm, mixes):
    assert settings_of(algorithm, model={"name": "mlp"}, conditional=True).tracks_classes == mixes


@pytest.mark.parametrize("algorithm", [Mixture, Blend])
def test_a_classifier_is_refused(algorithm):
    with pytest.raises(UsageError, match="mode.name"):
        settings_of(algorithm, classifier={"name": "mlp"})
