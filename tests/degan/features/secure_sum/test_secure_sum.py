"""The secure sum without I/O: its arithmetic, what a site refuses, its identities, and the settings around it."""

import json
import stat

import msgpack
import msgspec
import numpy as np
import pytest

import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.gate import UnlistedMessageError
from degan.core.runtime.rehearsal import Rehearsal
from degan.core.runtime.rounds.aggregator import Aggregation
from degan.errors import SettingsError, UsageError
from degan.features.privacy import protection
from degan.features.secure_sum import before_training, identities
from degan.features.secure_sum.aggregator import SecureAggregator
from degan.features.secure_sum.fixed_point import FixedPoint, RangeError
from degan.features.secure_sum.identities import Identities, UntrustedError
from degan.features.secure_sum.masks import Attempt, Keyring, Masker, RefusedError
from degan.utils.integer_vectors import pack_integers
from launch.hosts import export
from peers.types import PeerMessage
from peers.vectors.buffers import BufferPool
from tests.degan.core.runtime.test_gate import Wire, message
from tests.support.gates import open_gate
from tests.support.runners import silent

LEARNER = {"classifier": 40_000, "classifier.buffers": 7}
SIZE, STEP = sum(LEARNER.values()), 8 / 2**30
ASKED = {"model": np.random.default_rng(0).normal(size=SIZE).astype(np.float32)}


def settings_of(mode=(), privacy=(), **more):
    data = {"name": "sum", "peers": 4, "data": {"name": "digits"}, "classifier": {"name": "logistic"}} | more
    return degan.settings.build(
        data | {"mode": {"name": "federated", **dict(mode)}, "privacy": {"secure_sum": 3, **dict(privacy)}}
    )


class Sites:
    """Four sites that hold an answer each."""

    def __init__(self, weights=(10, 200, 3000, 7), change=0.01, **mode):
        self.settings, random = settings_of(mode), np.random.default_rng(1)
        self.answers = [
            {
                "model": ASKED["model"] + np.float32(change) * random.uniform(-1, 1, SIZE).astype(np.float32),
                "counts": random.integers(0, 10**8, 5),
            }
            for _ in weights
        ]
        sizes = {name: vector.size for name, vector in pack_integers(self.answers[0]).items()}
        self.found = Rehearsal({"model": SIZE}, answer=sizes)
        self.encoding = FixedPoint(self.settings.privacy, self.found.given, sizes, LEARNER)
        self.keyrings = [self.keyring(worker, weight) for worker, weight in enumerate(weights)]
        self.maskers = [Masker(keyring, self.encoding) for keyring in self.keyrings]
        for masker, answer in zip(self.maskers, self.answers, strict=True):
            masker.hold(b"model", self.encoding.update(pack_integers(answer), ASKED))

    def keyring(self, worker, weight=1):
        return Keyring(
            self.settings, worker, weight, Identities(self.settings, worker, None), silent, lambda weights: None
        )

    def attempt(self, workers=range(4)):
        return Attempt.among(self.keyrings[worker].card for worker in workers)

    def mask(self, worker, attempt, told=1):
        return self.maskers[worker].mask(attempt, told, np.empty(self.encoding.size, np.float32))

    def sum(self, attempts, told=(1, 1, 1, 1)):
        """The aggregator with the vectors and the seeds of the workers, each for its own attempt."""
        aggregation = Aggregation(self.settings, self.found, None, None, BufferPool())
        cards = {worker: self.keyrings[worker].card for worker in attempts}
        aggregator = SecureAggregator(aggregation, self.encoding, cards, ASKED)
        for worker, attempt in attempts.items():
            aggregator.add(PeerMessage("masked", worker, "", 1, values=self.mask(worker, attempt, told[worker])))
            aggregator.add(PeerMessage("seed", worker, "", 1, fields={"seed": self.maskers[worker].open(attempt)}))
        return aggregator


# --- the arithmetic -------------------------------------------------------------------------------


@pytest.mark.parametrize(("workers", "change"), [((0, 1, 2, 3), 0.01), ((0, 1, 3), 0.01), ((0, 1, 2, 3), 7.99)])
def test_the_result_is_the_weighted_mean_to_the_step_also_after_an_attempt_that_was_not_opened(workers, change):
    sites = Sites(change=change)
    first = sites.attempt()
    for worker in workers:
        sites.mask(worker, first)
    aggregator = sites.sum(dict.fromkeys(workers, sites.attempt(workers)))
    assert aggregator.close()

    weights = [sites.keyrings[worker].card.weight for worker in workers]
    for name in ("model", "counts"):
        mean = np.average([sites.answers[worker][name].astype(float) for worker in workers], axis=0, weights=weights)
        rounding = np.spacing(np.float32(np.abs(mean) + change))
        assert (np.abs(aggregator.result().mean(name) - mean) <= len(workers) * STEP / 2 + 2 * rounding).all()
    with pytest.raises(UsageError, match="single answers"):
        aggregator.result()[0]


def test_with_uniform_weights_the_sum_of_integers_is_exact():
    sites = Sites(weights=(1, 1, 1, 1), weighting="uniform")
    aggregator = sites.sum(dict.fromkeys(range(4), sites.attempt()))
    assert aggregator.close()
    np.testing.assert_array_equal(aggregator.result().sum("counts"), sum(one["counts"] for one in sites.answers))


@pytest.mark.parametrize(
    ("place", "value", "key"), [(0, 9.0, "change_range"), (-1, -3e9, "value_range"), (5, np.nan, "not finite")]
)
def test_a_value_out_of_range_is_refused_and_never_clipped(place, value, key):
    sites = Sites()
    sites.answers[0]["model"][-1] += 1e6  # A buffer has the wider range.
    sites.encoding.update(pack_integers(sites.answers[0]), ASKED)
    sites.answers[0]["model"][place] += value
    with pytest.raises(RangeError, match=key):
        sites.encoding.update(pack_integers(sites.answers[0]), ASKED)


def test_sums_before_training_are_exact_over_all_magnitudes_and_need_every_mask():
    sites, random = Sites(), np.random.default_rng(2)
    terms = random.normal(size=(4, 35)) * 10.0 ** np.arange(-12, 23)
    cards = [keyring.card for keyring in sites.keyrings]
    sent = [
        before_training.mask_term(term, one.pair_masks(cards, 1))
        for term, one in zip(terms, sites.keyrings, strict=True)
    ]
    np.testing.assert_allclose(before_training.sum_masked(sent), terms.sum(axis=0), rtol=1e-14)
    assert before_training.sum_masked(sent[:3]) is None and before_training.sum_masked(sent[:1]) is None


# --- a leader that misbehaves ---------------------------------------------------------------------


@pytest.mark.parametrize("lie", ["model", "round", "cohort", "nonce"])
def test_a_leader_that_tells_one_site_something_else_gets_noise(lie):
    sites = Sites()
    attempts = dict.fromkeys(range(4), sites.attempt())
    if lie == "model":
        sites.maskers[1].hold(b"another", sites.encoding.update(pack_integers(sites.answers[1]), ASKED))
    elif lie == "cohort":
        attempts[1] = Attempt(attempts[0].nonce, attempts[0].cards[:3])
    elif lie == "nonce":
        attempts[1] = sites.attempt()
    aggregator = sites.sum(attempts, told=(1, 1 + (lie == "round"), 1, 1))
    assert not aggregator.close()
    assert sites.encoding.parts(aggregator.release()[0])[1].std() > 2**30


def test_an_update_enters_one_sum_and_a_nonce_is_answered_once():
    sites = Sites()
    first, second, masker = sites.attempt(), sites.attempt((0, 1, 2)), sites.maskers[0]
    sites.mask(0, first)
    with pytest.raises(RefusedError, match="not new"):
        sites.mask(0, first)
    sites.mask(0, second)
    with pytest.raises(RefusedError):
        masker.open(first)
    masker.open(second)
    for again in (lambda: masker.open(second), lambda: sites.mask(0, sites.attempt())):
        with pytest.raises(RefusedError):
            again()


def test_a_seed_alone_uncovers_nothing_and_a_late_vector_has_a_mask_that_nobody_knows():
    sites = Sites()
    attempt = sites.attempt()
    alone = sites.sum({0: attempt})
    assert not alone.close() and sites.encoding.parts(alone.release()[0])[1].std() > 2**30
    # All pair masks cancel in the sum of the four; the own masks remain.
    sites = Sites()
    attempt = sites.attempt()
    assert sum(sites.encoding.parts(sites.mask(worker, attempt))[1] for worker in range(4)).std() > 2**30


def test_a_site_refuses_a_cohort_that_is_small_padded_or_forged():
    sites = Sites()
    own, second, third, _ = (keyring.card for keyring in sites.keyrings)
    for cards in (
        (own, second),
        (own, second, second),
        (second, own, third),
        (own, second, msgspec.structs.replace(third, seat="9")),
        (own, second, msgspec.structs.replace(third, weight=1)),
        (own, second, msgspec.structs.replace(third, key=second.key)),
        (sites.keyring(0).card, second, third),
    ):
        with pytest.raises(RefusedError):
            sites.mask(0, Attempt.among(cards))
    sites.mask(0, sites.attempt())
    with pytest.raises(UntrustedError):
        sites.mask(0, Attempt.among((own, second, sites.keyring(2).card)))


def test_a_site_that_shows_the_key_of_another_uncovers_no_third():
    sites = Sites()
    own, copied = Identities(sites.settings, 0, None), sites.keyrings[2].card
    card = msgspec.structs.replace(copied, seat="0", identity=own.pinned["0"])
    card = msgspec.structs.replace(card, signature=own.key.sign(card.text(sites.settings.name).encode()))
    alone = sites.sum({1: Attempt.among((card, sites.keyrings[1].card, copied))})
    assert not alone.close() and sites.encoding.parts(alone.release()[0])[1].std() > 2**30


# --- identities -----------------------------------------------------------------------------------


def test_an_identity_stays_private_and_a_change_needs_the_operator(tmp_path):
    settings, old, new = settings_of(), bytes(32), bytes(range(32))
    first = Identities(settings, 0, tmp_path)
    first.trust("1", old)
    again = Identities(settings, 0, tmp_path)
    assert again.pinned == first.pinned and again.own_fingerprint == first.own_fingerprint
    assert stat.S_IMODE((tmp_path / "keys/0/identity.key").stat().st_mode) == 0o600
    assert export.choose(tmp_path) == []
    with pytest.raises(UntrustedError, match=rf"privacy\.identities=\[.*{identities.fingerprint(new)}\]"):
        again.trust("1", new)

    accepting = Identities(settings_of(privacy={"identities": [identities.fingerprint(new)]}), 0, tmp_path)
    accepting.trust("1", new)
    with pytest.raises(UntrustedError):
        accepting.trust("2", old)
    assert identities.summary(settings, accepting.pinned) != identities.summary(settings, first.pinned)


def test_a_list_of_identities_outranks_the_pins(tmp_path):
    keys = {seat: bytes([int(seat)]) * 32 for seat in "12"}
    first = Identities(settings_of(), 0, tmp_path)
    for seat, key in keys.items():
        first.trust(seat, key)
    listing = Identities(settings_of(privacy={"identities": [identities.fingerprint(keys["1"])]}), 0, tmp_path)
    listing.trust("1", keys["1"])
    with pytest.raises(UntrustedError, match="privacy.identities"):
        listing.trust("2", keys["2"])

    with pytest.raises(UntrustedError) as changed:
        first.trust("2", bytes(32))
    accepted = [first.own_fingerprint, *map(identities.fingerprint, (keys["1"], bytes(32)))]
    assert f"[{', '.join(accepted)}]" in str(changed.value)


@pytest.mark.parametrize("name", ["identity.key", "pinned.json"])
def test_a_damaged_file_is_never_replaced_silently(tmp_path, name):
    Identities(settings_of(), 0, tmp_path)
    (tmp_path / "keys/0" / name).write_text("[1")
    with pytest.raises(UsageError, match=name):
        Identities(settings_of(), 0, tmp_path)


# --- settings, gate and words ---------------------------------------------------------------------


@pytest.mark.parametrize(
    ("key", "changes"),
    [
        *[("mode.name", {"mode": {"name": name}}) for name in ("scaffold", "gossip", "partial_exchange", "local")],
        ("mode.reduce", {"mode": {"reduce": "median"}}),
        ("mode.codec", {"mode": {"codec": "float16"}}),
        ("mode.fraction", {"mode": {"fraction": 0.5}}),
        ("mode.cohort", {"mode": {"cohort": 3}}),
        ("mode.sampling", {"mode": {"sampling": "balanced"}}),
        ("mode.weighting", {"mode": {"weighting": "kl"}}),
        ("mode.optimiser_state", {"mode": {"optimiser_state": "average"}}),
        ("bus.on_isolation", {"bus": {"on_isolation": "go_on"}}),
        ("run.patience", {"run": {"patience": 2}}),
        ("run.share_verdict", {"run": {"share_verdict": True}}),
        ("privacy.secure_sum", {"peers": 2, "privacy": {"secure_sum": "all"}}),
        ("privacy.secure_sum", {"peers": 3, "mode": {"leader_trains": False}}),
        ("privacy.change_range", {"privacy": {"secure_sum": None, "change_range": 1}}),
    ],
)
def test_what_cannot_coexist_is_refused_by_name(key, changes):
    with pytest.raises(SettingsError, match=f"^{key}: "):
        settings_of(**changes)


def test_too_few_sites_wait_whatever_begin_with_says():
    settings = settings_of(bus={"begin_with": 1})
    assert settings.bus.begin_with == 3 and settings.bus.waits_when_alone(4) and settings.mode.fraction == 1


@pytest.mark.parametrize(
    "write",
    [
        lambda gate: gate.send(0, message("result")),
        lambda gate: gate.send(0, message("swap")),
        lambda gate: gate.post(0, message("values"), 1, "sums.0"),
        lambda gate: gate.post(0, message("facts"), 1, "validation"),
        lambda gate: gate.post(0, message("facts"), 1, "0123456789ab"),
        lambda gate: gate.put_state({"hello": msgpack.packb({"agreed": {}, "peer_info": {"histogram": [5]}})}),
    ],
)
def test_the_gate_lets_nothing_of_one_site_out(write):
    wire = Wire()
    with pytest.raises(UnlistedMessageError):
        write(open_gate(wire, settings_of(classifier={"name": "pretrained"})))
    assert wire.got == []


def test_a_report_has_no_metrics_and_uniform_weights_need_no_samples():
    wire, settings = Wire(), settings_of({"weighting": "uniform"}, security={"study": "s"})
    open_gate(wire, settings).put_report(json.dumps({"step": 3, "metrics": {"loss": {"value": 0.5}}}).encode(), 1.0)
    assert json.loads(wire.got[0][1]) == {"step": 3, "metrics": {}}
    assert not outgoing_of(settings).sends("samples") and outgoing_of(settings_of()).sends("samples")


def test_the_statement_fits_the_experiment():
    some, every = (
        " ".join(protection.statement(outgoing_of(settings_of(privacy={"secure_sum": n})))) for n in (3, "all")
    )
    assert "at least 3 of the 4" in some and "any one other site" in some and "differences between cohorts" in some
    assert "all 4 sites" in every and "up to 2 other" in every and "differences between cohorts" not in every
    assert all("No cryptographer" in text and "only one site holds" in text for text in (some, every))
