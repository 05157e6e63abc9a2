"""A world: a whole worker, or several in threads, begun as a person begins them, with the calls between parts noted.

The world notes the arguments of constructors and functions, by their names, at the door that they come to last: a
setting that is dropped anywhere on its way does not arrive. Data, Redis and the metrics' classifier are stand-ins.
"""

import functools
import inspect
import sys
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn

import degan.settings
import degan.settings.security
from degan import datasets
from degan.assemble import assemble
from degan.core.job import setup
from degan.core.job.console import Console
from degan.core.job.incarnation import Incarnation
from degan.core.job.isolation import Isolation
from degan.core.job.process.cores import Cores
from degan.core.job.process.signals import Signals
from degan.core.runtime import connect as wire
from degan.core.runtime.graph.averages import Averages
from degan.core.runtime.rivals import Rivals
from degan.core.runtime.rounds import selection
from degan.core.runtime.rounds.aggregator import PlainAggregator
from degan.core.runtime.rounds.swaps import Swaps
from degan.core.runtime.split_step import SplitStep
from degan.data import sharding
from degan.data.base import ImageSource
from degan.data.data_set import DataSet
from degan.data.shard import Shard
from degan.features.cellular.coevolution import mixture, population
from degan.metrics import feature_classifier
from degan.metrics.evaluate import Evaluator
from degan.modes.cellular import Cellular
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.runs.lines import parse as parse_lines
from degan.training.gan import losses
from degan.training.gan.gan_pair import GanPair
from degan.utils.seeds import spawn_seed
from degan.utils.signatures import signature_of
from degan.worker import __main__ as worker_main
from peers.bus.redis.bus import RedisBus
from peers.codecs.quantised import Int8
from peers.exchange.bound import Bound
from peers.exchange.gradients import GradientMessages
from peers.exchange.layout import ExchangeLayout
from peers.exchange.options import Options
from peers.exchange.parameters import ParameterRule
from peers.graphs.churn import Churn
from peers.graphs.graph import Graph, lattice
from peers.membership.join import JoinStates
from peers.membership.rendezvous import Policy, Rendezvous
from peers.membership.roster import Roster
from peers.neighbours.layout import StateLayout
from peers.neighbours.options import Options as NeighbourOptions
from peers.neighbours.parcels import Parcels
from peers.rounds.layout import RoundLayout
from peers.rounds.leadership import Leadership
from peers.rounds.rounds import LeaderRounds
from peers.rules.gradients import GradientRule
from peers.session.reader import ServerReader
from peers.session.sender import Sender
from peers.vectors import reduce as robust
from peers.vectors.update_filter import UpdateFilter
from tests.support.fleets import in_threads
from tests.support.memory_bus import MemoryBus, MemoryHub
from tests.support.pacing import keep_in_step

SIDE, SAMPLES, CLASSES = 10, 210, 10
# The processor under a name that is not the default one.
DEVICE = torch.device("cpu:0")
CLASSES_WATCHED = (
    *(
        Checkpoints,
        Bound,
        Roster,
        Evaluator,
        GanPair,
        JoinStates,
        Isolation,
        GradientMessages,
        GradientRule,
        Int8,
        UpdateFilter,
        ExchangeLayout,
        Leadership,
    ),
    *(ParameterRule, ServerReader, Rendezvous, Policy, RoundLayout, LeaderRounds, Options, Shard, Swaps),
    *(Churn, Graph, NeighbourOptions, StateLayout),
    Parcels,
    Cores,
)
METHODS_WATCHED = (
    *(
        (GanPair, "gradients"),
        (GanPair, "load"),
        (GanPair, "average"),
        (GanPair, "reset_optimisers"),
        (SplitStep, "make_fakes"),
    ),
    *((SplitStep, "discriminator_gradient"), (SplitStep, "feedback"), (PlainAggregator, "add"), (LeaderRounds, "post")),
    *(
        (Swaps, "begin"),
        (Roster, "until"),
        (Sender, "submit"),
        (Sender, "drain"),
        (MemoryBus, "configure"),
        (Averages, "_chebyshev"),
        (Cellular, "clones_of"),
    ),
    *((Rivals, "renew"), (Rivals, "losses_of_all"), (Rivals, "duel"), (Rivals, "loss_of")),
    *((GanPair, "load_parameters"), (Evaluator, "fit")),
)
FUNCTIONS_WATCHED = (
    *(
        spawn_seed,
        sharding.split,
        robust.build,
        selection.quorum,
        selection.uniform,
        selection.balanced,
        selection.cohort_size,
        selection.weights,
    ),
    *(lattice, mixture.evolve, population.fitness, population.tournament, population.replace, population.mutate_rate),
    *(losses.discriminator_loss, losses.generator_loss, degan.settings.security.read_secrets, wire.fingerprint),
)


class Calls:
    """The arguments of every call of the watched classes and functions, by name and with the defaults."""

    def __init__(self, patch: pytest.MonkeyPatch):
        self._patch, self._found = patch, defaultdict(list)
        # All calls in order.
        self.log: list[tuple[str, dict[str, Any]]] = []

    def watch(self) -> None:
        for kind in CLASSES_WATCHED:
            self._method(kind, "__init__", kind.__name__)
        for kind, name in METHODS_WATCHED:
            self._method(kind, name, f"{kind.__name__}.{name}")
        for function in FUNCTIONS_WATCHED:
            self.replace(function, self.noted(function, function.__name__))

    def _method(self, kind: type, name: str, key: str) -> None:
        self._patch.setattr(kind, name, self.noted(inspect.getattr_static(kind, name), key))

    def noted(self, function: Callable, key: str, instead: Callable | None = None) -> Callable:
        signature = signature_of(function)

        @functools.wraps(function)
        def noted(*arguments: Any, **named: Any) -> Any:
            bound = signature.bind(*arguments, **named)
            bound.apply_defaults()
            found = dict(bound.arguments)
            self._found[key].append(found)
            self.log.append((key, found))
            found["->"] = (instead or function)(*arguments, **named)
            return found["->"]

        return noted

    def replace(self, function: Callable, other: Callable) -> None:
        """Put another function in the place of a function, in every module that has imported it."""
        for name, module in list(sys.modules.items()):
            if name.partition(".")[0] in ("config", "degan", "peers", "launch"):
                for at, value in list(vars(module).items()):
                    if value is function:
                        self._patch.setattr(module, at, other)

    def stand_in(self, function: Callable, key: str, instead: Callable) -> None:
        """Note the arguments of a function, or a constructor, and call a stand-in."""
        self.replace(function, self.noted(function, key, instead))

    def all(self, key: str, *names: str) -> list[Any]:
        """One argument or several of every call, in order; `->` is the returned value."""
        found = [tuple(call[name] for name in names) for call in self._found[key]]
        return [values[0] for values in found] if len(names) == 1 else found

    def only(self, key: str, *names: str) -> Any:
        """The arguments that all calls have alike; there is at least one call."""
        found = self.all(key, *names)
        assert found, f"{key} is never called"
        assert all(values == found[0] for values in found), f"{key}: {names} are {found}"
        return found[0]


class FeatureNetwork(nn.Module):
    """A stand-in for the classifier: three features, and a class by the first of them."""

    def features(self, samples: torch.Tensor) -> torch.Tensor:
        return samples.flatten(1)[:, :3]

    def head(self, features: torch.Tensor) -> torch.Tensor:
        return torch.cat([features[:, :1], -features[:, :1]], dim=1)


def make_source(part: str = "train") -> ImageSource:
    random = np.random.default_rng(len(part))
    pixels = random.integers(0, 256, (SAMPLES, 1, SIDE, SIDE))
    # Every class has samples, and the last has five times as many as the first.
    labels = random.permutation(np.repeat(np.arange(CLASSES), (7, 30, 12, 19, 26, 9, 33, 15, 24, 35)))
    return ImageSource(pixels, labels, [str(name) for name in range(CLASSES)])


class World:
    """A run of all workers of an experiment, from the command's inside to the end.

    Attributes:
        calls: the noted calls.
        out: the run folder.
        hub: in the place of all Redis servers.
    """

    def __init__(self, data: dict[str, Any], folder: Path):
        self.settings = degan.settings.build(data)
        self.folder, self.out = folder, folder / "runs" / self.settings.name
        # The first pair of a process loads its optimisers' modules for seconds: not while others wait for it.
        GanPair(self.settings, (1, SIDE, SIDE), 0, DEVICE)
        with pytest.MonkeyPatch.context() as patch:
            self.calls = Calls(patch)
            self._stand_in(patch)
            self.calls.watch()
            self._run()

    def _stand_in(self, patch: pytest.MonkeyPatch) -> None:
        hub, workers = MemoryHub(), self.settings.workers
        self.hub = hub

        def bus(worker: int, peers: tuple[int, ...], incarnation: str, **more: Any) -> MemoryBus:
            return hub.bus(worker, peers, incarnation)

        calls = self.calls
        calls.stand_in(RedisBus, "RedisBus", bus)
        # A site's brief connections outside the training have their own fixed timeouts.
        calls.replace(wire.open_briefly, lambda settings, worker, *_, **__: hub.bus(worker, (), f"brief{worker}"))
        read = calls.noted(make_source, "read")
        calls.stand_in(datasets.dataset, "dataset", lambda data: DataSet(read, "two parts", "8 bits"))
        calls.stand_in(setup.pick_device, "pick_device", lambda name, place: DEVICE)
        calls.stand_in(feature_classifier.load_or_train, "obtain", lambda train: FeatureNetwork())
        # The search for copies has no setting, and would take most of the time.
        patch.setattr("degan.metrics.evaluate.Evaluator.copy_check", None)
        # Threads may not install signal handlers.
        patch.setattr(Signals, "install", lambda signals, may_stop_others: None)
        keep_in_step(patch, workers)
        patch.chdir(self.folder)
        for worker in range(workers):
            secrets = self.folder / f"secrets-{worker}"
            secrets.mkdir()
            for name, text in (("password", f"secret of {worker}"), ("run.key", "ab" * 32)):
                (secrets / name).touch(mode=0o600)
                (secrets / name).write_text(text)

    def _run(self) -> None:
        if self.settings.workers == 1 or self.settings.mode.__struct_config__.tag == "local":
            return self._run_command()
        jobs = [Incarnation(self.settings, n, assemble, self.out, Signals(), Console()).live for n in self.workers]
        codes = in_threads(jobs, timeout_s=100)
        assert codes == [0] * len(codes)
        return None

    def _run_command(self) -> None:
        file = self.folder / "file.yaml"
        file.write_text(degan.settings.dump(self.settings), encoding="utf-8")
        assert worker_main.main(["0", "--config", str(file)]) == 0

    @property
    def workers(self) -> range:
        return range(self.settings.workers)

    def lines(self, name: str) -> list[dict[str, Any]]:
        """The objects of a JSON Lines file in the run folder."""
        path = self.out / name
        rows, invalid = parse_lines(path.read_bytes() if path.exists() else b"")
        assert not invalid, f"{path} has {invalid} invalid lines"
        return rows

    def steps(self, pattern: str) -> set[int]:
        """The steps in the names of files or folders."""
        return {int("".join(filter(str.isdigit, path.name))) for path in self.out.glob(pattern)}
