"""Every setting arrives: from an experiment in which each value differs from its default, to all its users.

For each mode, the table has a row for every setting: the place where it must arrive, and its value there. A setting
without a row fails the test. A setting that hides another (topk has no rounding) has an experiment of its own.
"""

import copy
from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from degan.core.runtime import final_average
from degan.core.runtime.rounds.runner import stragglers
from degan.storage.runs.recordings import recordings
from tests.degan.settings.test_settings_ranges import TABLE, same
from tests.support.cells import Grid
from tests.support.cells import experiment as cells
from tests.support.fleets import close, in_threads
from tests.support.leaves import OF_SITES, leaves, read
from tests.support.probes import (
    ALTERNATING,
    D,
    G,
    change_size,
    changed_share,
    fingerprints,
    has_moments,
    is_called,
    kinds,
    limits,
    loaded_sections,
    local_steps,
    logged,
    losses_drawn,
    posted_as,
    purposes,
    reads_data,
    sections,
    seeds,
    sees,
    states,
    timeouts,
)
from tests.support.worlds import DEVICE, World

PEERS = [f"redis://127.0.0.1:{7001 + worker}" for worker in range(5)]
BASE = {
    "name": "unlike",
    "seed": 7,
    "peers": PEERS,
    "connect_timeout_s": 41.0,
    "device": "cpu",
    "data": {"name": "folder", "root": "there", "download": True, "batch_size": 5},
    "model": {"name": "mlp", "latent": 3, "hidden": 4, "image_size": 10},
    "bus": {
        "lease_s": 43.0,
        "replay_bytes": 3400,
        "unbounded_backlog": 9,
        "finish_timeout_s": 37.0,
        "stall_timeout_s": 39.0,
        "begin_with": 4,
        "keep_result_h": 2.0,
        "min_peers": 2,
        "on_isolation": "go_on",
        "norm_gate": 6.0,
        "offences": 4,
        "threads": 3,
    },
    "security": {"folder": "secrets-{worker}", "study": "study-1"},
    "run": {
        "steps": 6,
        "log_every": 4,
        "evaluate_every": 5,
        "evaluate_samples": 70,
        "snapshot_every": 3,
        "checkpoint_every": 2,
        "keep_checkpoints": 2,
        "keep_best": False,
    },
}
LEADER_BASED = {
    "leaders": [3, 1],
    "leader_trains": False,
    "quorum": 0.75,
    "deadline": {"floor_s": 33.0, "ceiling_s": 77.0},
}
# The values that differ from BASE, by mode and experiment; the first experiment of each mode has as many as possible.
WORLDS: dict[tuple[str, str], dict[str, Any]] = {
    ("local", "all"): {"mode.updates": "alternating"},
    ("partial_exchange", "all"): {
        "mode.parts": 3,
        "mode.slack": 1,
        "mode.codec": "topk",
        "mode.topk_fraction": 0.25,
        "mode.exchange": "gradients",
        "mode.own": "delayed",
        "mode.reduce": "sum",
    },
    ("partial_exchange", "robust"): {
        "mode.codec": "int8",
        "mode.rounding": "stochastic",
        "mode.reduce": "trimmed_mean",
        "mode.byzantine": 2,
        "mode.updates": "alternating",
    },
    ("partial_exchange", "unbounded"): {"mode.slack": None, "run.checkpoint_every": 0, "bus.replay_bytes": None},
    ("federated", "all"): {
        **{f"mode.{key}": value for key, value in LEADER_BASED.items()},
        "mode.fraction": 0.6,
        "mode.standby": 1,
        "mode.sampling": "balanced",
        "mode.local_steps": 3,
        "mode.weighting": "kl",
        "mode.order": "discriminator_first",
        "mode.scheme": "linear",
        "mode.sign": "as_released",
        "mode.optimiser_state": "average",
        "mode.codec": "bfloat16",
        "mode.stragglers": {"fraction": 0.4, "local_steps": 2},
    },
    ("federated", "robust"): {
        "mode.cohort": 4,
        "mode.share_histograms": False,
        "mode.weighting": "uniform",
        "mode.local_steps": 1,
        "mode.reduce": "trimmed_mean",
        "mode.byzantine": 2,
        "mode.optimiser_state": "reset",
    },
    ("multi_discriminator", "all"): {
        **{f"mode.{key}": value for key, value in LEADER_BASED.items()},
        "mode.batches": 2,
        "mode.discriminator_steps": 3,
        "mode.swap_every": 0.25,
        "mode.swap_optimiser": False,
        "mode.state_every": 4,
        "mode.codec": "int8",
        "mode.feedback_codec": "bfloat16",
    },
    ("multi_discriminator", "robust"): {
        "mode.reduce": "trimmed_mean",
        "mode.byzantine": 2,
        "mode.state_every": 4,
        # No other period asks for a state before the end.
        "run.checkpoint_every": 0,
        "run.evaluate_every": 0,
        "run.snapshot_every": 0,
    },
}
WORLDS |= {
    ("gossip", "all"): {
        "mode.weights": "uniform",
        "mode.local_steps": 2,
        "mode.averaging_rounds": 3,
        "mode.gossip": "chebyshev",
        "mode.codec": "int8",
        "mode.dropout": {"rate": 0.25, "correlation": 0.5},
        "mode.record": {"every": 2, "workers": 3},
        "mode.updates": "alternating",
    },
    ("gossip", "later"): {"mode.slack": 2},
}
WORLDS |= {
    ("cellular", "all"): {
        "mode.grid": [1, 5],
        "mode.neighbourhood": "moore",
        "mode.radius": 2,
        "mode.population": 2,
        "mode.batches": 4,
        "mode.slack": 1,
        "mode.absent": "drop",
        "mode.fitness": "worst",
        "mode.fitness_samples": 7,
        "mode.tournament": 3,
        "mode.opponents": "neighbourhood",
        "mode.replacement": "plus",
        "mode.skip": 1,
        "mode.training": {"kind": "mutation", "sigma": 0.25, "probability": 0.5, "order": "parallel"},
        "mode.mutation_probability": 0.75,
        "mode.mutation_alpha": 0.125,
        "mode.mustangs": "creation",
        "mode.alike": True,
        "mode.moments": "travel",
        "mode.codec": "raw",
        "mode.mixture": {"when": "end", "sigma": 0.5, "generations": 3, "samples": 50},
    },
    ("cellular", "estimated"): {
        "mode.batches": 1,
        "mode.selection": "none",
        "mode.training": {"kind": "es", "sigma": 0.25, "pairs": 3},
    },
}
# The settings that a mode does not use, with the reason.
UNUSED = {
    "local": {
        **dict.fromkeys(("connect_timeout_s", "security.folder", "security.study"), "nobody is connected to"),
        **{path: "there is no bus" for path in TABLE if path.startswith("bus.")},
    },
    **{
        mode: dict.fromkeys(("bus.replay_bytes", "bus.unbounded_backlog"), "a stream keeps what three rounds take")
        for mode in ("federated", "multi_discriminator")
    },
    "gossip": {
        **dict.fromkeys(("bus.replay_bytes", "bus.unbounded_backlog"), "a board keeps the newest states alone"),
        "bus.finish_timeout_s": "no worker waits for the others at the end, because its last states stay readable",
    },
}
UNUSED["cellular"] = UNUSED["gossip"] | {
    "bus.norm_gate": "a cell judges the networks of others by their losses",
    "bus.keep_result_h": "a cell keeps its own networks",
}
# The settings that have tests of their own.
ELSEWHERE = (
    "bus.divergence_limit",
    "mode[gossip].graph",
    "mode[gossip].noise",
    "mode[gossip].share",
    "mode[cellular].absent",
    "mode[federated].deadline",
    "mode[multi_discriminator].deadline",
    "mode[federated].local_time_s",
    "mode[partial_exchange].local_time_s",
    "mode[gossip].local_time_s",
    "mode[federated].route",
    "mode[partial_exchange].route",
)
SAME = object()


class Row(NamedTuple):
    """The place where a setting must arrive, and its value there; by default the setting's own value."""

    path: str
    found: Callable[[World], Any]
    expected: Any = SAME


PLAIN = (
    Row("seed", seeds, {7}),
    Row(
        "peers", lambda w: (w.calls.only("split", "workers"), set(w.calls.all("Shard", "worker"))), (5, {0, 1, 2, 3, 4})
    ),
    Row("device", lambda w: w.calls.only("pick_device", "name")),
    Row("device", sees("GanPair.device", "Evaluator.device"), DEVICE),
    Row("data.name", reads_data("name")),
    Row("data.root", reads_data("root")),
    Row("data.download", reads_data("download")),
    Row("data.batch_size", sees("Shard.batch_size")),
    Row("run.steps", lambda w: [max(steps) for steps in logged(w)], [6] * 5),
    Row("run.log_every", logged, [{4, 6}] * 5),
    Row("run.evaluate_every", lambda w: {line["step"] for line in w.lines("metrics.jsonl")}, {0, 5, 6}),
    Row(
        "run.evaluate_samples", lambda w: {m["metric"] for m in w.lines("metrics.jsonl")} >= {"fid70_classifier"}, True
    ),
    Row("run.snapshot_every", lambda w: w.steps("fakes-*.png"), {0, 3, 6}),
    Row(
        "run.checkpoint_every",
        lambda w: [w.steps(f"w{n}/checkpoints/*") for n in w.workers if w.lines(f"w{n}/stats.jsonl")],
        [{4, 6}] * 5,
    ),
    Row("run.keep_checkpoints", sees("Checkpoints.keep")),
    Row("run.keep_best", sees("Checkpoints.keeps_best")),
)
ONE_WORKER = {"peers": (5, {0}), "run.steps": [6], "run.log_every": [{4, 6}], "run.checkpoint_every": [{4, 6}]}
WIRE = (
    Row("seed", fingerprints, True),
    Row("name", sees("RedisBus.run")),
    Row("peers", sees("RedisBus.urls")),
    Row("peers", lambda w: set().union(*w.calls.all("RedisBus", "peers")), {0, 1, 2, 3, 4}),
    Row("connect_timeout_s", sees("RedisBus.connect_timeout_s")),
    Row("connect_timeout_s", limits("timeout_s", "Rendezvous")),
    # Our own node may be away for a lease, or for the time of the first connection.
    Row("bus.lease_s", sees("ServerReader.lease_s", "RedisBus.patience_s")),
    Row("bus.begin_with", sees("RedisBus.needs_all"), False),
    Row("bus.keep_result_h", lambda w: set(w.hub.kept.values()) - {final_average.POST_TTL_S}, {7200.0}),
    Row("bus.finish_timeout_s", lambda w: 37.0 in timeouts(w), True),
    Row("bus.stall_timeout_s", sees("RedisBus.full_patience_s")),
    Row("bus.norm_gate", sees("UpdateFilter.factor")),
    Row("bus.offences", sees("UpdateFilter.most_offences")),
    Row("bus.threads", sees("Cores.pool_threads")),
    Row("security.study", lambda w: w.calls.all("Policy", "changed"), [[]] * 5),
    Row("security.folder", sees("read_secrets.folder")),
    Row(
        "security.folder",
        lambda w: {a.password for a in w.calls.all("RedisBus", "access")},
        {f"secret of {n}" for n in range(5)},
    ),
    Row("security.folder", sees("RedisBus.run_key"), bytes.fromhex("ab" * 32)),
)
ISOLATION = Row(
    "bus.on_isolation", lambda w: {found.bus.on_isolation for found in w.calls.all("Isolation", "settings")}, {"go_on"}
)
EXCHANGED = (
    Row("peers", sees("Policy.may_replay"), True),
    Row("bus.lease_s", sees("JoinStates.lease_s")),
    Row("bus.stall_timeout_s", limits("stall_timeout_s", "Roster")),
    Row("bus.stall_timeout_s", lambda w: 39.0 in w.calls.all("Sender.submit", "timeout_s"), True),
    Row("bus.min_peers", limits("min_peers", "Roster")),
    ISOLATION,
)
LEADERS = (
    # A restarted worker joins in these modes; in the exchange it may read again the entries that it missed.
    Row("peers", sees("Policy.may_replay"), False),
    Row("bus.lease_s", limits("lease_s", "Rendezvous", "LeaderRounds")),
    Row("bus.stall_timeout_s", limits("stall_timeout_s", "LeaderRounds", "Roster")),
    Row("bus.finish_timeout_s", limits("finish_timeout_s", "LeaderRounds")),
    Row("bus.min_peers", limits("min_peers", "Roster")),
    ISOLATION,
)


def leader_rows(mode: str) -> tuple[Row, ...]:
    return (
        Row(f"mode[{mode}].leaders", sees("Leadership.leaders")),
        # A leader that does not train gathers, and has no answer of its own.
        Row(
            f"mode[{mode}].leader_trains",
            lambda w: {all(answer.incarnation for answer in w.calls.all("PlainAggregator.add", "answer"))},
            {True},
        ),
    )


def robust(mode: str) -> tuple[Row, ...]:
    return (
        Row(f"mode[{mode}].reduce", sees("build.rule")),
        Row(f"mode[{mode}].byzantine", sees("build.byzantine")),
    )


ROWS: dict[tuple[str, str], tuple[Row, ...]] = {
    ("local", "all"): (
        *(row._replace(expected=ONE_WORKER.get(row.path, row.expected)) for row in PLAIN),
        Row("name", lambda w: w.folder.joinpath("runs/unlike/w0/stats.jsonl").exists(), True),
        Row("mode[local].updates", sections, ALTERNATING),
    ),
    ("partial_exchange", "all"): (
        *(*PLAIN, *WIRE, *EXCHANGED),
        Row(
            "mode[partial_exchange].parts",
            lambda w: {schedule.parts for schedule in w.calls.all("ExchangeLayout", "schedule")},
            {3},
        ),
        Row("mode[partial_exchange].slack", sees("GradientMessages.lag"), 1),
        Row("mode[partial_exchange].slack", sees("Bound.slack"), 1),
        Row(
            "mode[partial_exchange].codec",
            lambda w: {codec.name for codec in w.calls.all("ExchangeLayout", "codec")},
            {"topk"},
        ),
        # The payload has a quarter of a hundred values, four bytes each, and 14 bytes of positions.
        Row(
            "mode[partial_exchange].topk_fraction",
            lambda w: w.calls.all("ExchangeLayout", "codec")[0].encoded_bytes(100),
            114,
        ),
        Row("mode[partial_exchange].exchange", is_called("GradientRule", "ParameterRule"), [True, False]),
        Row("mode[partial_exchange].own", sees("GradientRule.own"), "delayed"),
        Row("mode[partial_exchange].own", sees("UpdateFilter.is_alike"), True),
        Row("mode[partial_exchange].reduce", sees("GradientRule.is_mean"), False),
        # The least number is 8 rounds, and a checkpoint needs 2 more, as far as they fit. A part sends 81 of its
        # values, with 42 bytes of positions.
        Row("bus.replay_bytes", sees("Options.keep_rounds"), 3400 // (81 * 4 + 42)),
        *(
            Row(f"run.{name}_every", sees("Options.sync_periods"), (2, 5, 3))
            for name in ("checkpoint", "evaluate", "snapshot")
        ),
        # The sixteen small messages come on top.
        Row("bus.replay_bytes", sees("MemoryBus.configure.max_entries"), 9 + 16),
        Row("bus.replay_bytes", sees("MemoryBus.configure.least_entries"), 8 + 16),
    ),
    ("partial_exchange", "robust"): (
        *robust("partial_exchange"),
        Row("mode[partial_exchange].updates", sections, ALTERNATING),
        Row("mode[partial_exchange].rounding", sees("Int8.rounding")),
        Row(
            "mode[partial_exchange].reduce",
            lambda w: (
                {id(f) for f in w.calls.all("ParameterRule", "reduce")} <= {id(f) for f in w.calls.all("build", "->")}
            ),
            True,
        ),
        Row("bus.replay_bytes", sees("Options.keep_rounds", "ParameterRule.backlog"), 2 * 2 + 3 + 4 + 2),
    ),
    ("partial_exchange", "unbounded"): (
        Row("mode[partial_exchange].slack", sees("ParameterRule.lag")),
        Row("bus.unbounded_backlog", sees("ParameterRule.backlog")),
    ),
    ("federated", "all"): (
        *(*PLAIN, *WIRE, *LEADERS, *leader_rows("federated")),
        Row("seed", lambda w: {"stragglers"} <= purposes(w), True),
        Row("mode[federated].fraction", sees("cohort_size.fraction")),
        # Where those that may lead read every model, nobody needs to know one by its digest.
        Row("mode[federated].standby", is_called("digest_of"), [False]),
        Row("mode[federated].sampling", is_called("balanced", "uniform"), [True, False]),
        Row("mode[federated].local_steps", local_steps, {3, 2}),
        Row("mode[federated].local_steps", sees("GanPair.average.steps")),
        Row("mode[federated].stragglers.local_steps", local_steps, {3, 2}),
        Row("mode[federated].stragglers.fraction", lambda w: len(stragglers(w.settings)), 2),
        Row("mode[federated].order", sections, ALTERNATING),
        Row("mode[federated].weighting", sees("weights.weighting")),
        Row("mode[federated].scheme", sees("weights.scheme")),
        Row("mode[federated].sign", sees("weights.sign")),
        Row("mode[federated].optimiser_state", has_moments, {True}),
        # A quorum of 0.6 of the four training workers is two.
        Row("mode[federated].quorum", sees("quorum.->"), 2),
        Row("mode[federated].codec", kinds("result"), (3 * (G + D), "bfloat16")),
        Row("mode[federated].codec", posted_as("model"), {"bfloat16"}),
    ),
    ("federated", "robust"): (
        *robust("federated"),
        Row("seed", lambda w: {"cohorts"} <= purposes(w), True),
        Row("mode[federated].cohort", sees("uniform.size")),
        Row(
            "mode[federated].share_histograms",
            lambda w: {tuple(peer_info) for peer_info in w.calls.all("Policy", "peer_info")},
            {("samples",)},
        ),
        Row("mode[federated].optimiser_state", is_called("GanPair.reset_optimisers"), [True]),
    ),
    ("multi_discriminator", "all"): (
        *(*PLAIN, *WIRE, *LEADERS, *leader_rows("multi_discriminator")),
        Row("seed", lambda w: {link.settings.seed for link in w.calls.all("Swaps", "link")}, {7}),
        Row("data.batch_size", sees("SplitStep.make_fakes.size")),
        Row("mode[multi_discriminator].batches", sees("SplitStep.make_fakes.batches")),
        Row("mode[multi_discriminator].batches", kinds("asked"), (2 * 5 * 100, "int8")),
        Row("mode[multi_discriminator].codec", kinds("asked"), (2 * 5 * 100, "int8")),
        Row("mode[multi_discriminator].feedback_codec", kinds("result"), (5 * 100, "bfloat16")),
        Row(
            "mode[multi_discriminator].discriminator_steps",
            lambda w: (
                len(w.calls.all("SplitStep.discriminator_gradient", "fake"))
                / len(w.calls.all("SplitStep.feedback", "fake"))
            ),
        ),
        # The period is a quarter of an epoch of 42 samples, five of them a round.
        Row("mode[multi_discriminator].swap_every", lambda w: set(w.calls.all("Swaps.begin", "round")), {2, 4, 6}),
        Row("mode[multi_discriminator].swap_optimiser", kinds("swap"), (D, "raw")),
        # The quorum is three of the four training workers.
        Row("mode[multi_discriminator].quorum", sees("quorum.->"), 3),
    ),
    ("multi_discriminator", "robust"): (
        *robust("multi_discriminator"),
        Row("mode[multi_discriminator].state_every", states, {4, 6}),
    ),
    ("gossip", "all"): (
        *(row for row in (*PLAIN, *WIRE, ISOLATION) if row.path not in UNUSED["gossip"]),
        Row("peers", sees("Policy.may_replay"), False),
        Row("bus.lease_s", sees("Options.lease_s")),
        Row("bus.stall_timeout_s", sees("Options.stall_timeout_s")),
        Row("bus.min_peers", sees("Options.min_peers")),
        Row("mode[gossip].weights", lambda w: {*w.calls.all("Graph", "is_uniform")}, {True}),
        Row("mode[gossip].local_steps", sees("GanPair.average.steps")),
        Row("mode[gossip].averaging_rounds", sees("Options.rounds_per_step")),
        Row("mode[gossip].gossip", is_called("Averages._chebyshev"), [True]),
        Row(
            "mode[gossip].codec",
            lambda w: {kinds["model"][1].name for kinds in w.calls.all("StateLayout", "kinds")},
            {"int8"},
        ),
        Row("mode[gossip].dropout.rate", sees("Churn.rate")),
        Row("mode[gossip].dropout.correlation", sees("Churn.correlation")),
        # The first and the last of the three rounds of a step.
        Row("mode[gossip].record.every", lambda w: {at.round for at in recordings(w.out)}, {4, 6, 10, 12, 16, 18}),
        Row("mode[gossip].record.workers", lambda w: len({at.recipient for at in recordings(w.out)})),
        Row("mode[gossip].updates", sections, ALTERNATING),
    ),
    ("cellular", "all"): (
        *(row for row in (*PLAIN, *WIRE, ISOLATION) if row.path not in UNUSED["cellular"]),
        Row("peers", sees("Policy.may_replay"), False),
        Row("seed", lambda w: {"cell", "mixture"} <= purposes(w), True),
        Row("bus.lease_s", sees("Options.lease_s")),
        Row("bus.stall_timeout_s", sees("Options.stall_timeout_s")),
        Row("bus.min_peers", sees("Options.min_peers")),
        Row("mode[cellular].grid", lambda w: [*w.calls.only("lattice", "width", "height")]),
        Row("mode[cellular].neighbourhood", sees("lattice.neighbourhood")),
        Row("mode[cellular].radius", sees("lattice.radius")),
        Row("mode[cellular].population", lambda w: {len(own) for own in w.calls.all("replace", "own")}, {2}),
        Row(
            "mode[cellular].batches",
            lambda w: {cell.batches for cell in w.calls.all("Cellular.clones_of", "self")},
            {4},
        ),
        Row("mode[cellular].slack", sees("Options.slack")),
        Row("mode[cellular].fitness", sees("fitness.rule")),
        Row(
            "mode[cellular].fitness_samples",
            lambda w: {len(r) for r in w.calls.all("Rivals.losses_of_all", "latents")},
            {7},
        ),
        Row("mode[cellular].tournament", sees("tournament.size")),
        Row(
            "mode[cellular].opponents",
            lambda w: {rival is None for rival in w.calls.all("Rivals.loss_of", "rival")},
            {True, False},
        ),
        Row("mode[cellular].replacement", sees("replace.rule")),
        # Two GANs of five cells on four batches in six generations; each step finds two losses.
        Row(
            "mode[cellular].skip",
            lambda w: Counter(w.calls.all("Rivals.loss_of", "network")),
            {"generator": 2 * 5 * 4 * 6 * 2, "discriminator": 2 * 5 * 2 * 6 * 2},
        ),
        Row("mode[cellular].training[mutation].sigma", change_size),
        Row("mode[cellular].training[mutation].probability", changed_share),
        # Both changes are judged before one of them is kept.
        Row(
            "mode[cellular].training[mutation].order",
            lambda w: loaded_sections(w)[:8],
            [(0, G)] * 3 + [(G, G + D)] * 3 + [(0, G), (G, G + D)],
        ),
        Row("mode[cellular].mutation_probability", sees("mutate_rate.probability")),
        Row("mode[cellular].mutation_alpha", sees("mutate_rate.alpha")),
        Row("mode[cellular].mustangs", losses_drawn, [1] * 5),
        # Of the two GANs of each cell the second alone is drawn.
        Row("mode[cellular].alike", lambda w: len(w.calls.all("Rivals.renew", "seed")), 5),
        Row(
            "mode[cellular].moments",
            lambda w: {"generator.exp_avg" in sizes["generator.0"] for sizes in w.calls.all("Parcels", "sizes")},
            {True},
        ),
        Row(
            "mode[cellular].codec",
            lambda w: {codecs["generator.0"].name for codecs in w.calls.all("Parcels", "codecs")},
            {"raw"},
        ),
        # Each cell takes its steps of the weights once.
        Row("mode[cellular].mixture.when", lambda w: len(w.calls.all("evolve", "sigma")), 5),
        Row("mode[cellular].mixture.sigma", sees("evolve.sigma")),
        Row("mode[cellular].mixture.generations", sees("evolve.generations")),
        Row("mode[cellular].mixture.samples", sees("Evaluator.fit.count")),
    ),
    ("cellular", "estimated"): (
        Row("mode[cellular].selection", is_called("tournament"), [False]),
        Row("mode[cellular].training[es].sigma", lambda w: change_size(w, losses=7) / 2),
        # Each estimate takes a loss besides, that of the weights as they are: 6 generations, 5 cells, 2 networks.
        Row(
            "mode[cellular].training[es].pairs",
            lambda w: (len(w.calls.all("Rivals.loss_of", "loss")) / (6 * 5 * 2) - 1) / 2,
        ),
    ),
    ("gossip", "later"): (Row("mode[gossip].slack", sees("Options.slack")),),
}


def experiment(mode: str, name: str) -> dict[str, Any]:
    """An experiment of the table, as plain values."""
    data = copy.deepcopy(BASE) | {"mode": {"name": mode}}
    for key, value in WORLDS[mode, name].items():
        block, _, last = key.rpartition(".")
        (data[block] if block else data)[last] = value
    return data


CASES = [pytest.param(*one, id="-".join(one), marks=() if one[1] == "all" else pytest.mark.slow) for one in WORLDS]


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "name"), CASES)
def test_every_setting_arrives(tmp_path, mode, name):
    world = World(experiment(mode, name), tmp_path)
    wrong = {}
    for path, found, expected in ROWS[mode, name]:
        value = read(world.settings, path)
        value = list(value) if isinstance(value, tuple) else value
        assert not same(value, TABLE[path].default), f"{path} has its default value"
        seen = found(world)
        if seen != (value if expected is SAME else expected):
            wrong[path] = seen
    assert wrong == {}


@pytest.mark.parametrize(
    "mode", ["local", "partial_exchange", "federated", "multi_discriminator", "gossip", "cellular"]
)
def test_every_setting_of_a_mode_has_its_row(mode):
    """The settings of the networks and their training are the same for all modes; see `test_settings_pair`.

    Those of graphs and noises are in `tests/degan/modes/test_gossip.py`; of a neighbour that is gone, below.
    """
    mine = {path for path in leaves() if path.startswith((f"mode[{mode}]", "bus.", "run.", "data.", "security."))}
    mine |= {path for path in leaves() if "." not in path}
    # Of trackers and further metrics see tests/degan/core/job/test_trackers.py and tests/degan/metrics.
    mine = {path for path in mine if not path.startswith(("data.split", "loss", "conditional", *ELSEWHERE))}
    # Of these see test_keep_local.py and test_unequal_classes.py in tests/degan/modes.
    mine -= {"keep_local", "class_statistics", "mode[multi_discriminator].own_classes"}
    # Of these see test_recipes.py.
    mine -= {"recipe", "recipe_exchange", "recipe_frechet", "recipe_minutes", "recipe_steps", "fitted"}
    # See tests/degan/migrations/test_settings.py.
    mine -= {"settings_format", "retired_settings"}
    # See test_flip.py.
    mine -= {"data.flip"}
    # Of this see tests/degan/modes/test_lookahead.py.
    mine -= {"mode[partial_exchange].lookahead_scale"}
    # Of these see test_declared.py and test_growth.py in tests/degan/data.
    mine -= {"init_from", *(f"data.{name}" for name in OF_SITES)}
    # Of these see tests/degan/data/test_validation.py and tests/degan/test_best_round.py.
    mine -= {"data.validation", "run.patience", "run.evaluate_batch_size"}
    # Of these see tests/degan/core/job/test_budget.py.
    mine -= {"run.minutes", "run.epochs", "run.target"}
    # Of this see tests/degan/training/test_capture.py.
    mine -= {"capture"}
    # See test_extending.py.
    mine -= {"run.extended_from"}
    mine -= {"run.log", "run.metrics", "run.record", "run.baseline", "run.personal", "run.share_verdict"}
    mine -= {"run.share_curves", "run.share_classes"}
    # Of this see tests/degan/reports/test_charts.py.
    mine -= {"run.measure_snapshots"}
    # Of this see tests/degan/storage/runs/test_snapshots.py.
    mine -= {"run.keep_snapshots_mb"}
    # Of this see tests/degan/metrics/test_likeness_figures.py.
    mine -= {"run.evaluate_reals"}
    # Of these see tests/degan/data/test_folds.py and tests/degan/features/verdict/test_across_sites.py.
    mine -= {"data.folds", "data.fold", "data.earlier_runs"}
    mine -= {"run.test_sites", "run.evaluate_only", "run.cross_test", "run.share_lone_model"}
    # Of these see tests/degan/training/test_loader.py.
    mine -= {"data.num_workers", "data.prefetch_factor"}
    # Of this see tests/degan/features/study/test_life.py.
    mine -= {"security.inputs"}
    # Of this see tests/launch/hosts/test_own_node.py.
    mine -= {"security.secret"}
    # Of this see tests/degan/training/test_gan_contract.py.
    mine -= {"discriminator_steps"}
    # Of these see tests/degan/modes/test_all_reduce.py and tests/degan/worker/test_newcomers.py.
    mine -= {"bus.share", "bus.max_workers"} - UNUSED.get(mode, {}).keys()
    rows = {row.path for (of, _), some in ROWS.items() if of == mode for row in some}
    assert rows | UNUSED.get(mode, {}).keys() == mine
    assert not rows & UNUSED.get(mode, {}).keys()


@pytest.mark.slow
@pytest.mark.parametrize("absent", ["keep", "drop"])
def test_the_networks_of_a_neighbour_that_is_gone_stay_or_go(absent):
    grid = Grid(cells(2, absent=absent))
    try:
        in_threads([lambda: grid.live(0, 2), lambda: grid.live(1, 2)])
        cell = grid.modes[0].driver.algorithm
        assert list(cell.gan.guests) == [1]
        cell.offer = lambda **vectors: {}
        assert [len(guests) for guests in cell.meet().values()] == ([1, 1] if absent == "keep" else [0, 0])
    finally:
        close(grid.modes)
