"""Secure sums among four clinics, of which three are enough: the model, the messages, and the thresholds."""

from types import SimpleNamespace

import msgpack
import numpy as np
import pytest
import torch

import degan
import degan.settings
from degan import user_code
from degan.assemble import build_setup, program_of
from degan.core.runtime.gate import Gate
from degan.features.secure_sum import identities, masks
from degan.features.secure_sum import sites as live_sites
from degan.features.secure_sum.fixed_point import FixedPoint
from degan.features.secure_sum.masks import Attempt, Masker, RefusedError
from degan.storage.runs.lines import read_lines
from degan.utils.seeds import seed_libraries
from peers.wire.header import decode_header
from tests.support import clinics, studies
from tests.support.runners import silent, unguarded
from tests.wiring import plain

ROUNDS = 2
TRAIN = [one.train for one in clinics.CLINICS]
# The last site's first update exceeds it, and no other does.
CHANGE_RANGE = 0.99 * float((plain.descend(plain.START, TRAIN[-1]) - plain.START).abs().max())


@pytest.fixture(scope="module")
def secure(tmp_path_factory):
    """The run, and by kind the payloads of the messages that the sites have sent to the leader."""
    folder, sent, send = tmp_path_factory.mktemp("secure"), {}, Gate.send
    settings = {
        "peers": len(TRAIN),
        "data": clinics.data_of(folder),
        "classifier": {"image_size": clinics.SIDE},
        "optimiser": {"algorithm": "sgd", "lr": plain.LR},
        "mode": {"name": "federated", "local_steps": 1, "deadline": plain.DEADLINE},
        "privacy": {"secure_sum": 3, "change_range": CHANGE_RANGE},
        "bus": {"begin_with": len(TRAIN)},
        "run": {"steps": ROUNDS, "evaluate_every": 1, "record": True},
    }

    def recorded(gate, peer, entries):
        entries = [(header, bytes(payload)) for header, payload in entries]
        for header, payload in entries:
            sent.setdefault(decode_header(header).k, []).append(payload)
        send(gate, peer, entries)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Gate, "send", recorded)
        run = degan.train(settings, classifier=plain.network, out=folder / "run", processes=False)
    user_code.give({})
    return run, sent


def test_each_round_is_the_mean_by_images_of_the_sites_whose_changes_are_in_range(secure):
    first = plain.federated(TRAIN[:-1], 1)[-1]
    plain.assert_close(plain.weights_of(secure[0].network(2)), plain.federated(TRAIN, 1, start=first)[-1])


def test_the_leader_gets_only_masked_vectors_even_with_their_seeds(secure):
    _, sent = secure
    seeds = [msgpack.unpackb(payload)["seed"] for payload in sent["seed"]]
    assert sent.keys() == {"masked", "seed", "decline"} and len(set(seeds)) == len(seeds) == 2 + 3
    for payload in sent["masked"]:
        for seed in seeds:
            words = np.frombuffer(payload, "<i4").copy()
            masks.apply([masks.Mask(seed, np.subtract)], [words])
            # An update is a tiny part of the ring; the mean magnitude of uniform words is half of it.
            assert np.abs(words / 2**31).mean() > 0.4


def test_no_figure_leaves_a_site_and_all_have_pinned_the_same_identities(secure):
    folder = secure[0].folder
    for site in range(len(TRAIN)):
        kinds = {line["kind"] for line in read_lines(folder / f"w{site}/sent.jsonl")}
        assert not kinds & {"result", "losses", "metrics", "validation", "histogram"}
    pinned = [identities.read_pinned(path) for path in (folder / identities.FOLDER).iterdir()]
    assert pinned == pinned[:1] * len(TRAIN) and len(set(pinned[0].values())) == len(TRAIN)


class Sites:
    """The keys of six sites, without I/O."""

    def __init__(self, secure_sum=3, **blocks):
        values = {"name": "sum", "peers": 6, "data": {"name": "digits"}, "classifier": {"name": "logistic"}}
        values |= {"mode": {"name": "federated"}, "privacy": {"secure_sum": secure_sum}}
        self.settings = settings = degan.settings.build(values | blocks)
        self.keyrings = [
            program_of(settings, unguarded).create_keyring(site, 10 + site, None, silent) for site in range(6)
        ]
        self.encoding = FixedPoint(settings.privacy, {}, {"sums": 5}, {"classifier": 9})

    def attempt(self, sites):
        return Attempt.among(self.keyrings[site].card for site in sites)

    def answer(self, site, attempt):
        """Mask an update, and return the seed of the site's own mask."""
        masker = Masker(self.keyrings[site], self.encoding)
        masker.hold(b"model", self.encoding.update({"sums": np.ones(5, np.float32)}, {}))
        masker.mask(attempt, 1, np.empty(self.encoding.size, np.float32))
        return masker.open(attempt)


def test_a_sites_own_mask_follows_from_nothing_that_the_leader_knows():
    """The same site, keys, update, attempt and global seeds give another mask, so no function of them predicts it."""
    sites, seeds = Sites(3), set()
    attempt = sites.attempt((0, 2, 3))
    for _ in range(3):
        seed_libraries(0, ())
        seeds.add(sites.answer(2, attempt))
    assert len(seeds) == 3


@pytest.mark.parametrize(("secure_sum", "least"), [(3, 3), (4, 4), (6, 6), ("all", 6)])
def test_a_site_answers_no_cohort_below_the_threshold(secure_sum, least):
    sites = Sites(secure_sum)
    sites.answer(5, sites.attempt(range(6 - least, 6)))
    with pytest.raises(RefusedError, match="privacy.secure_sum"):
        sites.answer(5, sites.attempt(range(7 - least, 6)))


def test_with_uniform_weights_no_card_shows_a_sites_size():
    for weighting, weights in (("size", [10, 11, 12]), ("uniform", [1, 1, 1])):
        cards = Sites(mode={"name": "federated", "weighting": weighting}).attempt(range(3)).cards
        assert [card.weight for card in cards] == weights


def test_a_card_counts_only_in_its_study_and_for_its_seat():
    ours, theirs = (Sites(security={"study": study}) for study in ("study-1", "study-2"))
    keyrings = {1: ours.keyrings[1], 2: theirs.keyrings[2], 3: ours.keyrings[4], 5: ours.keyrings[5]}
    hellos = SimpleNamespace(peer_info=lambda worker, incarnation: live_sites.peer_info_of(keyrings[worker]))
    seen = live_sites.Sites(ours.settings, ours.keyrings[0], hellos, None, silent)
    assert seen.cards(dict.fromkeys(keyrings, "first")).keys() == {1, 5}


def test_the_order_of_the_batches_does_not_follow_from_the_settings():
    settings = Sites().settings
    first, second = (build_setup(settings, 1).shard for _ in range(2))
    assert (first.indices == second.indices).all()
    assert not torch.equal(first.next_batch().samples, second.next_batch().samples)


@pytest.mark.parametrize("weighting", ["size", "uniform"])
def test_the_organiser_gets_no_metric_and_a_size_only_if_it_is_a_weight(tmp_path, weighting):
    blocks = {"privacy": {"secure_sum": 3}, "mode": {"name": "federated", "weighting": weighting}, "bus": {}}
    study = studies.Study(tmp_path, ["oslo", "berlin", "paris", "lyon"], **blocks)
    studies.Site(study, "berlin").finish(training=1)
    status, report = study.hub.news[1], study.hub.reports[1]
    assert not status["metrics"] and "images" not in status["stats"] and not report["metrics"]
    assert (report.get("samples") is None) == (weighting == "uniform")
