"""What one seed draws: the workers, their options and links, and the faults."""

import random
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import yaml

import config
from degan.settings import recipes
from degan.settings.dotted import with_values
from degan.settings.schema.modes.partial_exchange import PartialExchange

PASS_S, LEASE_S, TIMEOUT_S = 2.0, 8.0, 10.0
STALL_S = 3 * LEASE_S
FAULTS = ("kill", "restart", "wipe", "suspend", "freeze", "hang", "empty", "cut", "partition")
DEMO = yaml.safe_load((Path(config.__file__).parent / "experiments/digits-gradients.yaml").read_text())


class Fault(NamedTuple):
    """`kind` is a method of `Simulation`. It strikes the hosts `who`, and ends after `seconds`."""

    at_s: float
    kind: str
    who: tuple[int, ...]
    seconds: float = 0.0


@dataclass
class Scenario:
    """Attributes:
    options: for `Averaging`, or with a `name` the mode of whole workers, which also take `bus` and `settings`.
    step_s: how long a step takes on each planned host.
    last_round: where the run ends whatever the faults do; None to end once all have recovered.
    is_weighted: whether the hosts that run a loop count unequally.
    has_known_steps: whether whole workers add a constant to their weights instead of learning.
    varies_work, begins_apart, trains_after_the_end: how a loop uses `Averaging`.
    resumes_after: the round after which all loops save, die and resume.
    calm_rounds: the length of a run of whole workers is a setting, so it has these rounds after the last fault.
    budget: "minutes" or "epochs", to give that length by this setting.
    is_second_run: whether a run with the same settings has finished on the same Redis servers.
    sees_deaths: whether a dead program's watcher survives it, and an emptied Redis refuses connections for a while.
    """

    options: dict
    step_s: tuple[float, ...]
    faults: list[Fault]
    seed: int = 0
    delay_s: float = 0.02
    bytes_per_s: float = 1e6
    last_round: int | None = None
    bus: dict = field(default_factory=dict)
    settings: dict = field(default_factory=dict)
    size: int = 12
    is_weighted: bool = False
    has_known_steps: bool = False
    varies_work: bool = False
    begins_apart: bool = False
    trains_after_the_end: bool = False
    resumes_after: int | None = None
    calm_rounds: int = 32
    budget: str | None = None
    is_second_run: bool = False
    sees_deaths: bool = False

    @property
    def has_workers(self):
        return "name" in self.options

    @property
    def slack(self):
        return self.options.get("slack", 0)

    @property
    def stall_s(self):
        """After a partition a worker that is ahead waits: on a graph for the other side, else for 3 deadlines."""
        waits_long = "graph" in self.options or self.min_peers
        return STALL_S * (5 if waits_long else 1.5 if self.options.get("route") == "leader" else 1)

    @property
    def min_peers(self):
        return (self.bus if self.has_workers else self.options).get("min_peers", 0)

    @property
    def kinds(self):
        return [fault.kind for fault in self.faults]

    def is_aligning(self, round):
        """Outside a stream the workers may begin with different values, so with a slack they first align them."""
        first = self.slack + 2 if self.options["route"] == "direct" else 1
        return self.slack and "parts" not in self.options and first <= round <= 2 * self.slack + 1

    @property
    def admits_synchronously(self):
        return self.options["route"] == "all_reduce" and self.slack and not self.compares_weights

    def mixes_at_once(self, workers):
        """Whether a mean of so many workers is the same at all. In gossip each keeps the share of the absent ones."""
        is_gossip = self.options["route"] == "direct" and not self.slack and "parts" not in self.options
        return self.has_history and (not is_gossip or "max_workers" in self.options or workers == len(self.step_s))

    @property
    def calm_at_s(self):
        return max((fault.at_s + fault.seconds for fault in self.faults), default=0)

    @property
    def begins_with_two(self):
        return "max_workers" in self.options or self.bus.get("begin_with") == 2

    @property
    def has_history(self):
        return "graph" not in self.options

    @property
    def compares_weights(self):
        if self.has_workers:
            return self.has_history and self.options.get("exchange") != "gradients"
        return "parts" in self.options and "own" not in self.options

    @property
    def has_equal_replicas(self):
        return self.options.get("own") in ("delayed", "lookahead")

    @property
    def ends_equal(self):
        if "own" in self.options:
            return self.options["own"] != "immediate"
        return self.compares_weights or (
            not self.has_workers and (self.options["route"], self.slack) == ("all_reduce", 0)
        )

    def peers_of(self, worker):
        if "graph" in self.options and worker is not None:
            return {(worker + offset) % len(self.step_s) for offset in (-1, 1)}
        return set(range(self.options.get("max_workers", len(self.step_s)))) - {worker}


def draw_all(seed):
    """One seed's scenarios. The simpler ones are cheap, and more is known of their outcome."""
    return [_draw_calm(seed, turn) for turn in range(3)] + [_draw_single_fault(seed), _draw_join(seed), draw(seed)]


def shipped_exchanges():
    """The settings of the demo's exchange, and of each one of the recipes."""
    common = {"mode.name": "partial_exchange"} | recipes.ALTERNATING
    tables = {name: with_values({}, common | table) for name, table in recipes.EXCHANGES.items()}
    return {"demo": {key: DEMO[key] for key in ("mode", "keep_local")}} | tables


def draw_shipped(seed, name=None):
    """Whole workers that are run by hand. Without a name, consecutive seeds take the shipped exchanges in turn."""
    draws, exchanges = random.Random(f"shipped {seed}"), shipped_exchanges()
    settings = dict(exchanges[name or list(exchanges)[seed % len(exchanges)]])
    defaults = {name: getattr(PartialExchange(), name) for name in ("exchange", "route", "parts", "slack", "codec")}
    step_s = tuple(draws.choice([0.6, 0.6, 0.7]) for _ in range(draws.choice([2, 2, 3, 3, 4])))
    scenario = Scenario(defaults | settings.pop("mode"), step_s, [], seed, draws.choice([0.001, 0.05]))
    scenario.settings = with_values(settings, {"optimiser.ema_decay": 0.9, "optimiser.schedule": "late_linear"})
    scenario.calm_rounds = 18 + 3 * scenario.slack
    scenario.budget = draws.choice([None, "minutes", "epochs"])
    scenario.is_second_run = draws.random() < 0.25
    scenario.bus = draws.choice([{}, {}, {"begin_with": 2}])

    kinds = [draws.choice([*FAULTS, "leave", "stop", "blackout"])]
    if draws.random() < 0.3:
        kinds = ["stop_in_turn", *(kinds if draws.random() < 0.3 else [])]
    elif scenario.budget and draws.random() < 0.3:
        kinds = ["outage_at_estimate"]
    at_s = draws.uniform(4, 40)
    for kind in kinds:
        count = {"cut": 2, "stop_in_turn": len(step_s)}.get(kind, 1)
        seconds = 2 if kind == "outage_at_estimate" else draws.choice([2, 6, 14, 22])
        scenario.faults.append(Fault(round(at_s, 2), kind, tuple(draws.sample(range(len(step_s)), count)), seconds))
        at_s += seconds + draws.uniform(20, 30)
    if draws.random() < 0.2:
        scenario.last_round = int(scenario.faults[-1].at_s / (4 * max(step_s))) + draws.randint(2, 10)
    # A lost worker takes its codec's residual with it, which for `sign` is several steps.
    scenario.has_known_steps = scenario.compares_weights and not scenario.budget and scenario.options["codec"] != "sign"
    return scenario


def _draw_small(seed, draws, owns):
    options = {"route": draws.choice(["direct", "all_reduce"]), "codec": draws.choice(["raw", "int8"])}
    options["slack"] = draws.choice([0, 0, 1, 2, 3])
    parts = {"parts": draws.randint(1, 3)}
    stream = parts | {"outer_momentum": draws.choice([0, 0.5, 0.5]), "outer_lr": draws.choice([1.0, 0.7])}
    options |= draws.choice([{}, stream, parts | {"own": draws.choice(owns)}])
    scenario = Scenario(options, tuple(draws.choice([0.3, 0.4, 0.5]) for _ in range(3)), [], seed)
    scenario.varies_work = scenario.compares_weights
    may_weigh = scenario.compares_weights or (options["route"] == "all_reduce" and "own" not in options)
    scenario.is_weighted = may_weigh and draws.random() < 0.7
    return scenario


def _draw_calm(seed, turn):
    draws = random.Random(f"calm {seed} {turn}")
    scenario = _draw_small(seed, draws, ["immediate", "delayed", "lookahead", "parameters", "parameters"])
    if turn == 2 and "parts" in scenario.options:
        # Each part is in flight several times.
        scenario.options |= {"parts": 1, "slack": draws.randint(2, 4)}
    options, slack = scenario.options, scenario.slack
    scenario.step_s = tuple(step_s / 10 for step_s in scenario.step_s)
    scenario.resumes_after = draws.choice([None, slack + draws.randint(3, 5)])
    scenario.last_round = (scenario.resumes_after or 4) + 2 * slack + draws.randint(4, 6)
    scenario.begins_apart = "parts" not in options and draws.random() < 0.5
    has_final_mean = slack and "own" not in options and ("parts" in options or options["route"] == "direct")
    scenario.trains_after_the_end = bool(has_final_mean) and draws.random() < 0.5
    return scenario


def _draw_single_fault(seed):
    draws = random.Random(f"single {seed}")
    scenario = _draw_small(seed, draws, ["delayed", "lookahead"])
    kinds = ["restart", "wipe", "freeze", "hang", "cut", "partition", "partition"]
    kind = draws.choice(kinds if "own" in scenario.options else [*kinds, "leave", "blackout", "diverge", "nan"])
    who = tuple(draws.sample(range(3), 2 if kind == "cut" else 1))
    scenario.faults = [Fault(round(draws.uniform(10, 16), 2), kind, who, draws.choice([2, 14, 18, 30]))]
    if kind == "partition" and draws.random() < 0.6:
        # A close contest, which the bids decide.
        scenario.step_s, scenario.faults = (0.5,) * 3, [scenario.faults[0]._replace(who=(0,), seconds=LEASE_S + 2)]
    if kind == "leave" and draws.random() < 0.5:
        # The worker that has left still counts for `min_peers`, but one that is lost afterwards does not.
        scenario.options["min_peers"] = 2
        scenario.faults = [Fault(8, kind, who, 60), Fault(20, "freeze", ((who[0] + 1) % 3,), 36)]
    return scenario


def _draw_join(seed):
    draws = random.Random(f"join {seed}")
    scenario = _draw_small(seed, draws, ["delayed", "lookahead", "parameters", "parameters"])
    kind = draws.choice(["slow_join", "slow_join", "failed_join"])
    scenario.faults = [Fault(round(draws.uniform(10, 14), 2), kind, (draws.randrange(3),), draws.choice([1, 5]))]
    return scenario


def draw(seed):
    """The further draws have a generator of their own, so that `draw_basic` keeps the seeds that have found a bug."""
    scenario, draws = draw_basic(seed), random.Random(f"further {seed}")
    (_vary_workers if scenario.has_workers else _vary_loop)(scenario, draws)
    if scenario.has_history and draws.random() < 0.15:
        limits = scenario.bus if scenario.has_workers else scenario.options
        limits["min_peers"] = draws.randint(1, len(scenario.step_s) // 2)
    if draws.random() < 0.2 and scenario.has_workers:
        scenario.faults, scenario.last_round = [], draws.randint(10, 16)
    else:
        _vary_faults(scenario, draws)
    return scenario


def _vary_loop(scenario, draws):
    options = scenario.options
    if scenario.has_history and "diverge" not in scenario.kinds and draws.random() < 0.2:
        options = {name: value for name, value in options.items() if name not in ("seconds", "outer_momentum")}
        scenario.options = options | {"own": draws.choice(["delayed", "lookahead"]), "parts": draws.randint(1, 3)}
        return
    if "parts" in options:
        options["outer_lr"] = draws.choice([1.0, 1.0, 0.7])
    scenario.is_weighted = ("parts" in options or options["route"] == "all_reduce") and draws.random() < 0.4


def _vary_workers(scenario, draws):
    options = scenario.options
    if options.get("exchange") == "gradients":
        options |= draws.choice([{}, {"own": "delayed"}, {"own": "lookahead"}])
    else:
        scenario.has_known_steps = True
        options |= {"outer_momentum": 0.0} if options["name"] == "streaming_diloco" else {}
    scenario.bus["on_isolation"] = draws.choice(["stop", "go_on"])


def _vary_faults(scenario, draws):
    faults, workers = scenario.faults, len(scenario.step_s)
    # Only whole workers save and restore the gradients in flight, and watch their replica.
    is_gradient_loop = "own" in scenario.options and not scenario.has_workers
    if draws.random() < 0.25 and not is_gradient_loop:
        index = draws.randrange(len(faults))
        kind = draws.choice(["leave", "blackout", *(["stop"] * 3 if scenario.has_workers else ["restart"])])
        faults[index] = Fault(faults[index].at_s + 10, kind, faults[index].who[:1], faults[index].seconds)
    if not is_gradient_loop and "diverge" not in scenario.kinds and draws.random() < 0.3:
        # Mostly just before, during or just after another fault.
        near = draws.choice(faults)
        at_s = max(7.0, near.at_s + draws.uniform(-8, near.seconds + 8))
        who = draws.choice([near.who[0], draws.randrange(workers)])
        faults.append(Fault(round(at_s, 2), draws.choice(["diverge", "nan"]), (who,)))


def draw_basic(seed):
    draws = random.Random(seed)
    workers = draws.randint(6, 16) if draws.random() < 0.02 else draws.choice([2, 2, 3, 3, 3, 4, 5])
    options = {
        "route": draws.choice(["direct", "all_reduce"]),
        "slack": draws.choice([0, 1, 2, 4]),
        "codec": draws.choice(["raw", "raw", "int8"]),
    }
    if draws.random() < 0.65:
        options |= {"parts": draws.randint(1, 3), "outer_momentum": draws.choice([0, 0.3])}
        options |= draws.choice([{}, {"seconds": PASS_S}])
    kinds = FAULTS
    if draws.random() < 0.25:
        options["max_workers"] = workers + 3
        kinds += ("newcomer", "guest") * 3

    faults, at_s = [], 8.0
    if draws.random() < 0.1:
        faults, at_s = [Fault(max(7, round(draws.uniform(5, 15), 2)), "diverge", (draws.randrange(workers),))], 40.0
    for _ in range(draws.choice([1, 1, 2, 2, 3])):
        at_s += draws.choice([1, 10, 25]) * draws.random()
        kind = draws.choice(kinds)
        count = {"cut": 2, "partition": draws.randint(1, workers // 2)}.get(kind, 1)
        seconds = LEASE_S * draws.choice([0.4, 1.5, 7]) * draws.uniform(0.5, 1)
        faults.append(Fault(round(at_s, 2), kind, tuple(draws.sample(range(workers), count)), round(seconds, 2)))

    step_s = tuple(draws.choice([0.4, 0.5, 0.5, 1.0]) for _ in range(workers))
    last_round = int(at_s / PASS_S) + draws.randint(1, 10) if draws.random() < 0.2 else None
    scenario = Scenario(
        options, step_s, faults, seed, draws.choice([0.001, 0.03, 0.15]), draws.choice([1e5, 1e8]), last_round
    )
    if "max_workers" not in options and workers <= 5 and draws.random() < 0.2:
        scenario.options = _draw_mode(draws, options)
        if scenario.options.get("exchange") == "gradients" and faults[0].kind == "diverge":
            # The gradients of a saturated network do not show that its weights are ruined.
            del faults[0]
        # Otherwise only three workers may lead, and the run keeps no history.
        needs_all = (workers <= 3 or scenario.options.get("route") != "leader") and draws.random() < 0.5
        scenario.bus = {} if needs_all else {"begin_with": draws.randint(1, 2)}
    elif not options.keys() & {"parts", "max_workers"} and options["route"] == "direct" and workers > 3:
        options["graph"] = "ring"
    if draws.random() < 0.2:
        faults.append(Fault(5, "starve", (draws.randrange(workers),), round(draws.uniform(1, LEASE_S), 2)))
    return scenario


def _draw_mode(draws, options):
    shared = {"codec": options["codec"].replace("int8", "float16"), "local_steps": 1}
    exchange = {name: options.get(name, 1) for name in ("codec", "route", "slack", "parts")}
    return draws.choice(
        [
            exchange | shared | {"name": "streaming_diloco"},
            exchange | {"name": "partial_exchange", "exchange": draws.choice(["gradients", "parameters"])},
            shared | {"name": "federated", "fraction": 1.0, "route": "leader"},
            shared | {"name": "federated", "fraction": 1.0, "route": draws.choice(["leader", "all_reduce"])},
            shared | {"name": "gossip", "graph": {"kind": "ring"}, "slack": options["slack"]},
        ]
    )
