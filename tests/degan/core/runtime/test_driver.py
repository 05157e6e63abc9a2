"""The end of a lease passes through an author's code, whatever the code catches."""

import os

import pytest

from degan.algorithms import OnGraph
from degan.assemble import program_of
from degan.core.runtime.training import Training
from peers.errors import LeaseExpiredError
from tests.support.algorithms import experiment_of
from tests.support.classifiers import new_classifier


class Careless(OnGraph):
    """Catches everything, and goes on."""

    def step(self):
        try:
            self.exchange(model=self.model)
        except:  # noqa: E722
            self.model = self.model + 1


class Patient(OnGraph):
    """Tries again until it works."""

    def step(self):
        while True:
            try:
                return self.exchange(model=self.model)
            except Exception:
                continue


def step_without_a_lease(algorithm):
    """A step whose exchange finds that the lease has ended."""
    settings = experiment_of(algorithm)

    class Expired:
        def exchange(self, each, vectors):
            raise LeaseExpiredError("the lease has expired")

    with pytest.raises(LeaseExpiredError):
        program_of(settings).driver(0, Training(settings, new_classifier(settings), print), Expired()).step(1, None)


@pytest.mark.parametrize("algorithm", [Careless, Patient])
def test_the_end_of_a_lease_is_not_swallowed(algorithm):
    step_without_a_lease(algorithm)


def test_a_loop_that_catches_everything_ends_its_process(monkeypatch, capsys):
    ends = []
    monkeypatch.setattr(os, "_exit", ends.append)

    class Stubborn(OnGraph):
        def step(self):
            while not ends:
                try:
                    self.exchange(model=self.model)
                except:  # noqa: E722
                    continue

    step_without_a_lease(Stubborn)
    assert ends == [2]
    assert "test_driver.py, line" in capsys.readouterr().err
