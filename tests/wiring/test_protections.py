"""Each decision of `degan.assemble` that protects a site, from the settings to what is sent, written or refused.

`may_send` restates docs/outgoing.md and privacy.md, and asks degan nothing.
"""

import contextlib
import itertools
import random
import shutil
from typing import NamedTuple

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import degan
import degan.settings
from degan import datasets, user_code
from degan.assemble import assemble, build_setup
from degan.assemble_outgoing import outgoing_of
from degan.core.job import setup
from degan.core.runtime import run_values
from degan.core.runtime.gate import Gate, UnlistedMessageError
from degan.core.runtime.peer_runner import watches_health
from degan.errors import SettingsError, UsageError
from degan.features.secure_sum.sum_record import SumRecord
from degan.settings import extending, forks
from degan.storage.runs import events
from degan.storage.runs.journal import Journal
from degan.utils import service_terms
from degan.utils.command_names import INVITED
from launch.placement import place
from tests.support.memory_bus import MemoryHub
from tests.support.workers import wait_for
from tests.wiring.plain import DEADLINE
from tests.wiring.relay import CLASSES, SEATS, SIDE, STEPS, Relay, patients_of

STUDENT = {"epochs": 1, "epoch_steps": 1, "batch": 2, "first_batches": 1, "new_batches": 0, "drops": []}
MODES = {
    "federated": {"name": "federated", "local_steps": 1, "fraction": 1, "deadline": DEADLINE},
    "gossip": {"name": "gossip"},
    "partial_exchange": {"name": "partial_exchange"},
    "all_reduce": {"name": "partial_exchange", "route": "all_reduce"},
    "one_shot": {"name": "one_shot", "by": {"kind": "inversion", "bn": 0, "updates": 1}, "student": STUDENT},
    "cellular": {"name": "cellular"},
    "local": {"name": "local"},
}
SHARES = ("share_curves", "share_classes", "share_verdict", "cross_test")
HOUR_S, YEAR_S = 3600, 365 * 86_400


class Case(NamedTuple):
    """The options of an experiment.

    Attributes:
        sites: how many train; with `test_site` one more seat only tests.
        model: `logistic`, `own` or `script`; an epsilon and `cellular` have their own.
        shares: the settings of `SHARES` that are on.
    """

    study: bool = False
    mode: str = "federated"
    sites: int = 2
    secure_sum: int | str | None = None
    epsilon: bool = False
    noise: bool = False
    test_site: bool = False
    evaluate_only: bool = False
    model: str = "logistic"
    shares: tuple[str, ...] = ()

    def __str__(self) -> str:
        changed = {name: value for name, value in self._asdict().items() if value != self._field_defaults[name]}
        return " ".join(name if value is True else f"{name}={value}" for name, value in changed.items()) or "plain"

    @property
    def is_noised(self) -> bool:
        return self.epsilon or self.noise

    @property
    def is_protected(self) -> bool:
        return self.is_noised or self.secure_sum is not None

    def trains(self, site: int) -> bool:
        return site < self.sites and not self.evaluate_only

    def values(self, run=(), **blocks) -> dict:
        seats = list(SEATS[: self.sites + self.test_site])
        nodes = [f"redis://localhost:{1 + site}" for site in range(len(seats))]
        data = {"name": "folder", "root": "unread", "classes": CLASSES, "channels": 1, "group_by": "patient_id"}
        values = {
            "name": "first",
            "device": "cpu",
            "peers": {"relay": "rediss://localhost:1", "seats": seats} if self.study else nodes,
            "security": {"study": "study-1"} if self.study else {},
            "connect_timeout_s": 100,
            "data": ({"name": "own"} if self.model == "script" else data) | {"split": {"kind": "own"}},
            "classifier": {"name": "private" if self.epsilon else self.model},
            "mode": MODES[self.mode],
            "privacy": {"secure_sum": self.secure_sum} | ({"epsilon": 3, "tick_s": 0} if self.epsilon else {}),
            "run": {"steps": STEPS, "record": True, "evaluate_only": self.evaluate_only, "evaluate_every": 1},
        }
        values["run"] |= {"baseline": "share_verdict" in self.shares, "test_sites": [self.sites] * self.test_site}
        values["run"] |= dict.fromkeys(self.shares, True) | dict(run)
        if self.model != "script":
            values["data"]["batch_size"] = 4
            values["classifier"]["image_size"] = SIDE
        if self.epsilon and self.mode == "federated":
            values["mode"] = {"name": "federated"}
        if self.noise:
            values["mode"] = values["mode"] | {"noise": {"kind": "gaussian", "std": 0.1, "clip": 1}}
        if self.mode == "cellular":
            del values["classifier"]
            values["model"] = {"name": "mlp", "latent": 2, "hidden": 4, "image_size": SIDE}
        return values | blocks


@pytest.fixture
def relay(tmp_path, monkeypatch):
    return Relay(tmp_path, monkeypatch)


def give_model(relay) -> dict:
    """The settings of a model to evaluate."""
    user_code.give({"classifier": lambda: nn.Sequential(nn.Flatten(), nn.Linear(SIDE * SIDE, len(CLASSES)))})
    save_file(user_code.part("classifier", "classifier")().state_dict(), relay.root / "given.safetensors")
    return {"init_from": str(relay.root / "given.safetensors")}


# --- the table of the docs ------------------------------------------------------------------------

# The kinds that show a site's own data without noise or a mask.
EXACT = {"part", "term", "offer", "bundle", "summary", "sums", "histogram", "losses", "metrics", "by_class"}
EXACT |= {"validation", "best", "verdict", "curves", "class_metrics", "tests", "lone_model", "updates"}
KINDS = EXACT | {"result", "masked", "masked_sums", "card", "model", "initial", "final", "samples", "report", "lease"}


def may_send(case: Case, site: int) -> set[str]:
    """Which of `KINDS` a site may send."""
    if case.mode == "local" or (case.evaluate_only and not case.study):
        return set()

    averages = case.mode not in ("one_shot", "cellular")
    kinds = {"lease", "metrics"} | {
        "federated": {"result", "model", "losses", "samples"},
        "gossip": {"model"},
        "partial_exchange": {"part"},
        "all_reduce": {"term"},
        "one_shot": {"bundle", "summary", "samples", "histogram"},
        "cellular": {"offer"},
    }[case.mode]
    conditions = {
        "final": averages or case.study,
        "validation best": averages,
        "initial": case.model == "script",
        "updates": case.model == "script",
        "sums": case.model == "own" and averages,
        "masked card": case.secure_sum,
        "masked_sums": case.secure_sum and case.model == "own",
        "lone_model": "cross_test" in case.shares,
        "report": case.study,
        "verdict": case.study and "share_verdict" in case.shares,
        "curves": case.study and "share_curves" in case.shares,
        "class_metrics": case.study and "share_classes" in case.shares,
        "tests": case.study and ("cross_test" in case.shares or not case.trains(site)),
    }
    kinds |= {name for names, holds in conditions.items() if holds for name in names.split()}

    if case.secure_sum:
        kinds -= EXACT | {"result"}
    if case.is_noised:
        kinds -= EXACT | {"samples", "report", "initial", "masked_sums"}
    if not case.trains(site):
        kinds &= {"lease", "metrics", "report", "tests", "class_metrics"}
    return kinds


def must_be_refused(case: Case) -> bool:
    """Whether the docs refuse these options, because a protection could not cover them."""
    if case.evaluate_only:
        return False
    reasons = (
        (case.secure_sum or case.epsilon) and (case.mode != "federated" or "share_verdict" in case.shares),
        case.secure_sum and case.sites < 3,
        case.epsilon and {"share_curves", "share_classes"} & set(case.shares),
        case.study and case.mode == "all_reduce",
    )
    return any(reasons)


def draw(seed: int) -> Case:
    # Only `random()` gives the same values in every version of Python.
    uniform = random.Random(seed).random

    def one_of(*choices):
        return choices[int(uniform() * len(choices))]

    mode = one_of(*MODES, "gossip", *["federated"] * 6)
    rate = 0.45 if mode == "federated" else 0.05
    has_epsilon = uniform() < rate
    return Case(
        study=uniform() < 0.6,
        mode=mode,
        sites=one_of(2, 3, 3, 4, 4),
        secure_sum=one_of(3, "all") if uniform() < rate else None,
        epsilon=has_epsilon,
        noise=mode == "gossip" and uniform() < 0.6,
        test_site=uniform() < 0.25,
        evaluate_only=uniform() < 0.1,
        model="logistic" if has_epsilon or mode == "cellular" else one_of("logistic", "own", "script"),
        shares=tuple(name for name in SHARES if uniform() < 0.15),
    )


def passes_the_gate(settings, site: int) -> set[str]:
    hub, own = MemoryHub(), settings.at_site(site)
    gate = Gate(hub.bus(site, ()), own, outgoing=assemble(own).outgoing)
    for kind in KINDS:
        with contextlib.suppress(UnlistedMessageError):
            gate.put_state({kind: b""})
    return {kind for state in hub.states.values() for kind in state}


@pytest.mark.usefixtures("relay")
def test_any_options_are_refused_or_let_exactly_the_documented_kinds_out():
    accepted = []
    scripts = [case._replace(model="script", study=study) for case in PROTECTIONS for study in (False, True)]
    for case in (*map(draw, range(140)), *scripts):
        try:
            settings = degan.settings.build(case.values())
        except SettingsError:
            continue
        assert not must_be_refused(case), case
        accepted.append(case)
        for site in {0, case.sites * case.test_site}:
            assert passes_the_gate(settings, site) == may_send(case, site), (site, str(case))

    assert {kind for case in accepted for kind in may_send(case, 0)} == KINDS - {"by_class"}
    for first, second in itertools.combinations(("study", "secure_sum", "epsilon", "test_site"), 2):
        assert len({(bool(getattr(case, first)), bool(getattr(case, second))) for case in accepted}) == 4


# --- whole runs -----------------------------------------------------------------------------------

RUNS = [
    Case(study=True, shares=("share_curves", "share_classes")),
    Case(study=True, sites=3, secure_sum="all"),
    Case(study=True, epsilon=True, test_site=True),
    Case(mode="gossip", noise=True),
]
PROTECTIONS = [
    *(Case(mode=mode) for mode in ("federated", "gossip", "partial_exchange")),
    Case(mode="gossip", noise=True),
    Case(epsilon=True),
    Case(sites=4, secure_sum=3),
    Case(sites=3, secure_sum="all"),
    Case(sites=3, secure_sum=3, epsilon=True),
]
MORE_RUNS = [
    *(
        case._replace(study=study, test_site=test_site)
        for case, study, test_site in itertools.product(PROTECTIONS, (True, False), (True, False))
    ),
    Case(study=True, shares=SHARES, test_site=True),
    Case(study=True, mode="one_shot"),
    Case(mode="one_shot"),
]


def check_what_has_left(relay, settings, case: Case, site: int) -> None:
    seen, allowed, recorded = relay.seen[site], may_send(case, site), relay.recorded(settings, site)
    assert (recorded | seen.names) & KINDS <= allowed
    # Any other kind is sent by some sites only, or when a heartbeat is due.
    assert recorded >= allowed & {"lease", "card", "samples", "report", "verdict", "tests", "lone_model"}
    if case.mode == "federated" and site and case.trains(site):
        assert seen.names & {"masked", "result"} == {"masked" if case.secure_sum else "result"}
    if site == 0:
        assert ("final" in recorded) == ("final" in allowed)

    assert bool(seen.reports) == ("report" in allowed)
    for last in (*seen.reports[-1:], *seen.statuses[-1:] * case.trains(site)):
        assert bool(last.get("history")) == ("curves" in allowed)
        assert bool(last.get("by_class")) == ("class_metrics" in allowed)
    if case.is_protected:
        assert "accuracy" not in repr((seen.statuses, seen.reports, seen.hellos))
    assert all(bool(lease.birth) != case.epsilon for lease in seen.leases)

    for note, ttl_s in seen.marks[-1:] * case.trains(site):
        assert ttl_s > YEAR_S if case.study else ttl_s == 72 * HOUR_S
        assert (b'"unit":"patient"' in note) == (case.study and case.epsilon)


def check_the_accounts(relay, settings, case: Case) -> None:
    """What the sites have noted of their releases."""
    for site in range(settings.places):
        home, is_charged = relay.home(settings, site), case.epsilon and case.trains(site)
        assert (home / "epsilon.json").exists() == is_charged
        assert (home.parent / "privacy.json").exists() == (case.noise and site == 0)
        assert (home / "tests.json").exists() == (not case.trains(site) or "cross_test" in case.shares)
    assert len(list(relay.ledger.glob("*.receipt"))) == case.epsilon * case.sites

    is_exact = case.study and case.secure_sum == "all" and not case.epsilon
    seats = tuple(sorted(SEATS[: case.sites])) * is_exact
    noted = SumRecord().contributions()
    assert sorted((one.seat, one.cohort) for one in noted if one.cohort) == [(seat, seats) for seat in seats]
    shows_count = case.study and outgoing_of(settings).sends("samples")
    assert {one.seat for one in noted if one.count} == (set(SEATS[: case.sites]) if shows_count else set())


@pytest.mark.parametrize(
    "case", [*RUNS, *(pytest.param(case, marks=pytest.mark.slow) for case in MORE_RUNS if case not in RUNS)], ids=str
)
def test_a_run_sends_and_notes_what_the_docs_promise(relay, case):
    has_best = case.mode != "one_shot" and not case.epsilon
    run = {"checkpoint_every": 1, "keep_checkpoints": 1, "evaluate_every": int(has_best), "snapshot_every": 0}
    settings = relay.settings(case.values(run), has_validation=has_best)
    assert relay.run(settings) == [0] * settings.places
    for site in range(settings.places):
        check_what_has_left(relay, settings, case, site)
    check_the_accounts(relay, settings, case)

    # With a known order of the batches, a sum among other sites would repeat this site's update.
    shards = [build_setup(settings.at_site(1), 1).shard for _ in range(2)]
    batches = [torch.cat([shard.next_batch().samples for _ in range(8)]) for shard in shards]
    assert torch.equal(*batches) == (case.secure_sum is None)

    if has_best:
        # A checkpoint that is kept only as the best one would show which round suits this site's data.
        assert (relay.home(settings, 0) / "checkpoints/000001").exists()
        longer = relay.settings(case.values(run | {"steps": STEPS + 1}), has_validation=True)
        assert relay.start(longer, 0, "--resume", "latest") is None
        assert relay.seen[0].hellos[0]["checkpoints"] == ([STEPS] if case.is_protected else [1, STEPS])
    if case.epsilon:
        assert_refused(relay, relay.settings(case.values(run, name="second")), "privacy.budget")
    if case.study and case.secure_sum == "all" and not case.is_noised and not case.test_site:
        assert_refused(relay, relay.settings(case._replace(sites=4).values(run, name="second")), "--approve")


def assert_refused(relay, settings, named: str, *options) -> None:
    """The first site exits before it connects."""
    assert relay.start(settings, 0, *options) == 2 and named in relay.logs[0].getvalue()
    assert not relay.seen[0].connections


@pytest.mark.parametrize("case", [Case(evaluate_only=True, model="own"), Case(), Case(mode="gossip")], ids=str)
def test_a_worker_that_has_nothing_to_share_never_connects(relay, case):
    blocks = give_model(relay) if case.evaluate_only else {"keep_local": ["*"]}
    settings = relay.settings(case.values({"evaluate_every": 0, "test_sites": [0, 1] * case.evaluate_only}, **blocks))
    assert relay.start(settings, 1) == 0 and not relay.seen[1].connections


# --- a resume -------------------------------------------------------------------------------------

# Each protection alone, and the same modes without one.
RESUMED = [
    Case(sites=3),
    Case(sites=3, secure_sum=3),
    Case(epsilon=True),
    Case(mode="gossip"),
    Case(mode="gossip", noise=True),
]


@pytest.mark.parametrize("case", RESUMED, ids=str)
def test_a_run_resumes_from_the_step_that_the_docs_and_the_launcher_name(relay, monkeypatch, case):
    """The run has crashed in its last step, and the last site has also lost the step before."""
    values = case.values({"steps": 3, "checkpoint_every": 1, "evaluate_every": 0, "record": False})
    if case.epsilon:
        values["privacy"]["budget"] = 10
    settings = relay.settings(values)
    assert relay.run(settings) == [0] * case.sites
    run = relay.root / "gathered"
    for site in range(case.sites):
        home = relay.home(settings, site)
        (home / "events.jsonl").unlink()
        for step in (2, 3) if site == case.sites - 1 else (3,):
            shutil.rmtree(home / f"checkpoints/{step:06}")
        shutil.copytree(home, run / home.name)

    expected = 1 if case.noise else 2
    (run / "experiment.yaml").write_text(degan.settings.dump(settings))
    assert place(run, settings).step == expected
    if case.epsilon or case.secure_sum:
        with pytest.raises(UsageError, match="cannot move"):
            place(run, settings, [f"new{site}" for site in range(case.sites)])

    steps = []
    monkeypatch.setattr(setup.Setup, "begin_step", lambda workload, step, rate_share: steps.append(step))
    assert relay.run(settings, "--resume", "latest") == [0] * case.sites
    assert min(steps) == expected + 1
    for site in range(case.sites):
        assert ("takes_newest" in relay.seen[site].hellos[0]) != case.is_protected


@pytest.mark.usefixtures("relay")
@pytest.mark.parametrize("study", [False, True])
@pytest.mark.parametrize("case", PROTECTIONS, ids=str)
def test_each_protection_keeps_a_resumed_run_as_its_sites_have_agreed(case, study):
    case = case._replace(study=study)
    settings = degan.settings.build(case.values())
    is_bound = case.is_protected or study
    freedoms = {
        "takes a peer's values": bool(run_values.open_keys(settings, is_resumed=False)),
        "takes a peer's values at a resume": bool(run_values.open_keys(settings, is_resumed=True)),
        "may be extended by --minutes": not extending.why_fixed(settings),
        "may be forked": not forks.why_no_fork(settings),
        "may give a joiner its optimiser state": not settings.why_no_carry,
        "shows ruined weights": watches_health(settings),
    }
    assert freedoms == dict.fromkeys(freedoms, not is_bound)


# --- a missing site -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("case", "awaited"),
    [
        (Case(sites=3, secure_sum=3), "more (privacy.secure_sum)"),
        (Case(sites=3, secure_sum=3, epsilon=True), "all (privacy.epsilon)"),
        (Case(sites=3, epsilon=True), "all (privacy.epsilon)"),
    ],
    ids=str,
)
def test_without_a_needed_site_no_round_begins_not_even_the_last_before_a_stop(relay, monkeypatch, case, awaited):
    """The last site leaves after the first round; then the leader's user asks all to stop."""
    write_stats = Journal.stats

    def before_step(workload, step, rate_share):
        assert step == 1, "a round has begun without a site"
        relay.signals[2].is_leaving = True

    def after_step(journal, line):
        write_stats(journal, line)
        site = int(journal.folder.name[1:])
        if site < 2:
            wait_for(lambda: "2 left after round 1" in relay.logs[site].getvalue(), "the goodbye")
        if site == 0:
            relay.signals[0].is_together = True
        if site == 1:
            wait_for(lambda: "0 left" in relay.logs[1].getvalue() or relay.signals[1].is_leaving, "the leader's end")
            relay.signals[1].is_leaving = True

    monkeypatch.setattr(setup.Setup, "begin_step", before_step)
    monkeypatch.setattr(Journal, "stats", after_step)
    settings = relay.settings(case.values({"steps": 5, "log_every": 1, "evaluate_every": 0, "checkpoint_every": 1}))
    assert relay.run(settings) == [0, 0, 0]
    assert f"after round 1; waiting for {awaited}" in relay.logs[0].getvalue()
    assert [path.name for path in (relay.home(settings, 0) / "checkpoints").iterdir()] == ["000001"]
    assert relay.seen[1].names & {"masked", "result"} == {"masked" if case.secure_sum else "result"}


# --- before a site connects -----------------------------------------------------------------------


def standardised():
    return nn.Sequential(nn.Flatten(), degan.Standardise(SIDE * SIDE), nn.Linear(SIDE * SIDE, len(CLASSES)))


@pytest.mark.parametrize("study", [True, False])
def test_a_sum_without_masks_is_noted_so_that_a_masked_one_with_a_new_site_waits(relay, monkeypatch, study):
    user_code.give({"classifier": standardised})
    case = Case(study=study, model="own")
    assert relay.start(relay.settings(case.values()), 0) is None

    masked = relay.settings(case._replace(sites=3, secure_sum="all").values(name="second"))
    if study:
        assert_refused(relay, masked, "paris")
        monkeypatch.setenv(service_terms.APPROVED, "berlin+oslo+paris")
    assert relay.start(masked, 0) is None and "card" in relay.seen[0].hellos[0]["peer_info"]


@pytest.mark.parametrize("case", [Case(), Case(study=True), Case(epsilon=True)], ids=str)
def test_a_site_with_fewer_patients_than_its_policy_needs_sends_nothing(relay, monkeypatch, case):
    monkeypatch.setenv(service_terms.MIN_PATIENTS, str(patients_of(1)))
    settings = relay.settings(case.values())
    assert_refused(relay, settings, "min_patients")
    assert relay.start(settings, 1) is None


def leave_out_most(relay):
    images, labels = np.random.default_rng(0).integers(256, size=(12, SIDE, SIDE), dtype=np.uint8), np.arange(12) % 6
    parts = {"train_images": images, "train_labels": labels, "train_patient_id": np.arange(12)}
    np.savez(relay.root / "0.npz", class_names=[*CLASSES, *"abcd"], **parts)


def test_a_served_site_shows_its_operator_the_warnings_of_its_data(relay, monkeypatch):
    settings = relay.settings(Case(study=True).values())
    leave_out_most(relay)
    monkeypatch.setenv(service_terms.ABSENT, str(relay.root / "absent.json"))
    assert relay.start(settings, 0) is None
    assert any("data.label_map" in warning for warning in events.warnings_of(relay.home(settings, 0)))


def test_the_check_of_an_invitation_refuses_data_of_which_most_is_left_out(relay, monkeypatch):
    settings = relay.settings(Case().values())
    leave_out_most(relay)
    assert relay.start(settings, 0, "--dry-run") == 0
    monkeypatch.setenv(INVITED, "")
    assert_refused(relay, settings, "data.label_map", "--dry-run")


def test_a_test_site_reads_its_own_data_although_its_launcher_has_read_a_training_sites(relay):
    settings = relay.settings(Case(test_site=True).values())
    of_trainer = setup.read(datasets.dataset, settings.at_site(0))
    assert relay.start(settings, 2, "--dry-run", data=of_trainer) == 0
    log = relay.logs[2].getvalue()
    assert "2.npz" in log and "0.npz" not in log
