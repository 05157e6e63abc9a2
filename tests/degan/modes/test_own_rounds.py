"""An own algorithm in rounds has what MD-GAN has: an `ask` of its own, a swapped network, and states for a leader."""

import msgspec
import numpy as np
import pytest

from degan.algorithms import OnRounds, Weight
from degan.assemble import program_of
from degan.errors import UsageError
from tests.support.algorithms import experiment_of
from tests.support.fleets import close, in_threads, memory_buses
from tests.support.learner_views import network_of
from tests.support.multi_discriminators import MODELS, Fleet, experiment, new_pair

pytestmark = pytest.mark.slow

WORKERS = 3


class Apart(OnRounds):
    """MD-GAN with one batch, on the settings of rounds."""

    swapped = "discriminator"
    fraction = 1.0
    local_steps = 1
    standby = 2
    swap_every: Weight = 2.0

    def start(self):
        return {"generator": self.network("generator")}

    def ask(self, shared):
        return {"fakes": self.gan.make_fakes(1)}

    def answer(self, asked):
        for real in self.data(1):
            self.gan.train_discriminator(real, asked["fakes"])
        return {"feedback": self.gan.feedback(asked["fakes"])}

    def merge(self, shared, answers):
        self.gan.train_generator({0: answers.sum("feedback") / np.float32(len(answers))})
        return {"generator": self.network("generator")}


class Misspelt(Apart):
    swapped = "discriminater"


def own(algorithm, **mode):
    return experiment_of(algorithm, WORKERS, {"classifier": None, "model": MODELS["mlp"][0]}, **mode)


def live(fleet, steps, last_of_leader=None):
    """Train all; the first worker leaves after a step, where one is given."""

    def one(worker):
        mode = fleet.modes[worker]
        mode.begin([], {}, None)
        for step in range(1, steps + 1):
            mode.step(step, lambda: next(fleet.data[worker]), False)
            if worker == 0 and step == last_of_leader:
                return mode.leave(is_together=False)
        assert mode.synchronise(steps)
        return mode.finish()

    try:
        in_threads([lambda worker=worker: one(worker) for worker in range(WORKERS)])
    finally:
        close(fleet.modes)
    return [(network_of(pair, "generator"), network_of(pair, "discriminator")) for pair in fleet.pairs]


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("last_of_leader", [None, 3])
def test_md_gan_as_a_persons_own_algorithm_is_the_built_in_one(last_of_leader):
    """When the leader goes after the third round, both continue from the state after the second one."""
    mine = own(Apart)
    built_in = msgspec.structs.replace(mine, mode=experiment(WORKERS, swap_every=2.0, state_every=2).mode)
    fleets = [Fleet(settings, memory_buses(WORKERS)) for settings in (mine, built_in)]
    found = [live(fleet, 6, last_of_leader) for fleet in fleets]
    for one, other in zip(*(fleet.modes for fleet in fleets), strict=True):
        for name in ("swaps", "leader", "answered"):
            assert one.stats()[name] == other.stats()[name]
    assert fleets[0].modes[1].stats()["swaps"] > 0
    # A leader that has left shows nothing more.
    first = 0 if last_of_leader is None else 1
    for networks, expected in zip(found[0][first:], found[1][first:], strict=True):
        for one, other in zip(networks, expected, strict=True):
            np.testing.assert_array_equal(one, other)


def test_a_swapped_network_that_does_not_exist_is_named():
    settings = own(Misspelt)
    pair = new_pair(settings, 0)
    with pytest.raises(UsageError, match="there is no network 'discriminater'; this run has generator, discriminator"):
        program_of(settings).message_kinds(pair, program_of(settings).rehearse(pair))
