"""Sites that answer `degan stats` through their gates, with the relay's marks in a dict."""

import argparse
import shutil
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import numpy as np
import pytest

from degan.core.runtime.gate import UnlistedMessageError
from degan.features.secure_sum.before_training import LIMBS, sum_masked
from degan.features.secure_sum.sum_record import HeldError
from degan.features.study.stats import __main__ as site
from degan.features.study.stats import messages as statistics
from degan.features.study.stats.masked_sum import choose_cohort
from degan.features.study.stats.messages import Refusal, Statistics, StatsAnswer, SumOffer
from degan.storage.runs.lines import read_lines
from degan.utils.service_terms import APPROVED, MIN_PATIENTS
from tests.support.gates import open_gate
from tests.support.statistics import SEATS, settings_of, summary_of, write_images

COUNTS = [{"a": 5, "b": 6, "rare": 1}, {"a": 6, "b": 4, "rare": 2}, {"a": 3, "rare": 3}, {"a": 4}]


class Marks:
    incarnation = "first"

    def __init__(self, worker, marks):
        self.worker, self._marks = worker, marks

    def put_finish_mark(self, note, seconds):
        self._marks[self.worker] = note

    def get_finish_marks(self):
        return dict(self._marks)

    def close(self):
        pass


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    root = tmp_path_factory.mktemp("sites")
    return root, [write_images(root / SEATS[seed], counts, seed) for seed, counts in enumerate(COUNTS)]


@pytest.fixture
def ask(data, tmp_path, monkeypatch):
    """Answer a request with a policy for each seat; None for a site that is absent."""
    monkeypatch.setattr(site, "POLL_S", 0.002)

    def request(*shares, marks=None, min_sites=3, identities=(), root=data[0], kept=None):
        marks = {} if marks is None else marks
        kept = kept or Path(tempfile.mkdtemp(dir=tmp_path))
        absent = [worker for worker, share in enumerate(shares) if share is None]

        def run(worker):
            folder = tmp_path / SEATS[worker]
            folder.mkdir(exist_ok=True)
            settings, share = settings_of(root / SEATS[worker]), shares[worker]
            options = argparse.Namespace(share=share, min_count=3, min_sites=min_sites, out=folder, site_folder=folder)
            options.identities = identities if worker == 0 else ()
            gate = open_gate(Marks(worker, marks), settings, folder, share)
            try:
                board = site.RelayBoard(gate, settings, lambda: absent, kept / SEATS[worker])
                site.answer(settings, worker, board, options, print)
            finally:
                absent.append(worker)
                gate.close()

        with ThreadPoolExecutor(len(SEATS)) as pool:
            list(pool.map(run, sorted(set(range(len(SEATS))) - set(absent))))
        return {SEATS[worker]: statistics.decode(note) for worker, note in marks.items()}

    return request


@pytest.mark.slow
def test_the_sum_is_that_of_the_pooled_images_without_each_sites_small_classes(ask, data, tmp_path):
    answers = ask("sum", "sum", "sum", "site")
    found = Statistics.of("study", SEATS, answers, {})
    assert (list(found.sites), found.summed, found.missing) == (["porto"], tuple(SEATS[:3]), {})
    assert [one.samples for one in found.total.classes] == [14, 10, 3] and found.total.sites == 3

    shown = [(name, images) for of_site in data[1][:3] for name, images in of_site.items() if len(images) >= 3]
    for one in found.total.classes:
        brightness = np.concatenate([images.mean(axis=(1, 2, 3)) for name, images in shown if name == one.name])
        assert (one.means[0], one.deviations[0]) == pytest.approx((brightness.mean(), brightness.std()), abs=0.02)
    red = np.concatenate([images[..., 0].ravel() for _, images in shown])
    np.testing.assert_allclose(found.total.histograms[0], np.histogram(red, 32, (0, 256))[0] / red.size, atol=1e-4)

    terms = [np.frombuffer(answers[seat].masked, "<u4").reshape(LIMBS, -1) for seat in SEATS[:3]]
    assert sum_masked(terms[:1]) is None and sum_masked(terms[:2]) is None
    assert not any(answers[seat].summary for seat in SEATS[:3])
    recorded = [{line["kind"] for line in read_lines(tmp_path / seat / "sent.jsonl")} for seat in ("paris", "porto")]
    assert recorded == [{"stats_offer", "masked_stats"}, {"stats"}]


@pytest.mark.parametrize(("shares", "min_sites"), [(("sum", "sum", "site", None), 3), (("sum", "sum", "sum", None), 4)])
def test_too_few_sites_send_no_term(ask, shares, min_sites):
    answers = ask(*shares, min_sites=min_sites)
    assert [answers[seat].refusal for seat in SEATS[:2]] == [Refusal.FEW_SITES] * 2
    assert not any(answer.masked or answer.total for answer in answers.values())


def test_a_site_that_lists_other_identities_sends_no_term_and_there_is_no_sum(ask):
    answers = ask("sum", "sum", "sum", None, identities=("-".join(["0000"] * 8),))
    assert answers["hamburg"].refusal is Refusal.UNTRUSTED
    # The others' reason depends on whether they have read the refusal before they chose the cohort.
    assert {answers[seat].refusal for seat in SEATS[1:3]} <= {Refusal.INCOMPLETE, Refusal.FEW_SITES}
    assert not any(answer.masked or answer.total for answer in answers.values())


def test_a_site_gives_an_empty_relay_its_first_answer_again_even_if_it_is_alone(ask, tmp_path):
    (kept := tmp_path / "kept").mkdir()
    first = ask("sum", "sum", "sum", None, kept=kept)
    assert ask("sum", None, None, None, kept=kept) == {"hamburg": first["hamburg"]} and first["hamburg"].total


@pytest.mark.slow
def test_no_second_sum_differs_from_the_first_by_a_site(ask):
    first = ask("sum", "sum", "sum", None)
    second = ask("sum", "sum", "sum", "sum")
    assert second["hamburg"].total == first["hamburg"].total and second["hamburg"].masked != first["hamburg"].masked
    assert second["porto"].refusal is Refusal.OTHER_SITES
    third = ask(None, "sum", "sum", "sum")
    assert {(answer.refusal, answer.masked) for answer in third.values()} == {(Refusal.OTHER_SITES, b"")}


@pytest.mark.slow
def test_no_second_sum_lacks_a_site_of_the_first(ask):
    assert ask("sum", "sum", "sum", "sum")["hamburg"].total.sites == 4
    second = ask("sum", "sum", "sum", None)
    assert {(answer.refusal, answer.masked) for answer in second.values()} == {(Refusal.OTHER_SITES, b"")}


@pytest.mark.slow
def test_a_sum_over_more_sites_needs_the_approval_of_each(ask, monkeypatch):
    ask("sum", "sum", "sum", None)
    monkeypatch.setenv(APPROVED, "+".join(sorted(SEATS)))
    assert ask("sum", "sum", "sum", "sum")["porto"].total.sites == 4


@pytest.mark.slow
@pytest.mark.parametrize(("share", "added", "is_held"), [("site", 2, True), ("site", 3, False), ("sum", 3, True)])
def test_statistics_of_changed_data_wait_for_the_operator(ask, data, tmp_path, monkeypatch, share, added, is_held):
    root = shutil.copytree(data[0], tmp_path / "changed")
    ask(share, share, share, None, root=root)
    write_images(root / "berlin", {"a": added}, seed=9)
    if is_held:
        marks = {}
        with pytest.raises(HeldError, match=f"a: {added}") as error:
            ask(share, share, share, None, marks=marks, root=root)
        assert 1 not in marks
        monkeypatch.setenv(APPROVED, error.value.difference.key)
    answer = ask(share, share, share, None, root=root)["berlin"]
    assert (answer.total or answer.summary).classes[0].samples == added + (6 if share == "site" else 14)


@pytest.mark.slow
def test_a_late_site_stays_out_and_a_restarted_one_masks_nothing_again(ask):
    marks = {}
    first = ask("sum", "sum", "sum", None, marks=marks)
    marks[1] = msgspec.msgpack.encode(msgspec.structs.replace(first["berlin"], total=None))
    again = ask("sum", "sum", "sum", "sum", marks=marks)
    assert again["porto"].refusal is Refusal.LATE and again["berlin"].masked == first["berlin"].masked
    found = Statistics.of("study", SEATS, again, {})
    assert found.total == first["hamburg"].total and list(found.missing) == ["porto"]


def test_a_site_below_its_min_patients_sends_no_summary(ask, monkeypatch):
    monkeypatch.setenv(MIN_PATIENTS, "5")
    answers = ask(None, None, "site", "site")
    assert answers["paris"].summary.patients == 6 and answers["porto"] == StatsAnswer(refusal=Refusal.FEW_PATIENTS)


def test_the_cohort_has_only_sites_that_accept_it():
    def offers(*terms):
        return {str(number): SumOffer(b"", layout, 3, least) for number, (layout, least) in enumerate(terms)}

    assert choose_cohort(offers(("x", 3), ("y", 3), ("x", 3), ("x", 3), ("x", 5))) == ["0", "2", "3"]
    assert choose_cohort(offers(("x", 3), ("x", 3), ("x", 4), ("x", 5))) == []


def test_the_gate_of_a_site_that_shares_only_a_sum_refuses_its_summary(data, tmp_path):
    settings, marks = settings_of(data[0]), {}
    board = site.RelayBoard(
        open_gate(Marks(0, marks), settings, None, "sum"),
        settings,
        list,
        tmp_path / "kept",
    )
    with pytest.raises(UnlistedMessageError):
        board.post(StatsAnswer(summary=summary_of(data[0] / "porto")))
    assert not marks


def test_a_malformed_summary_is_no_answer(data):
    fields = msgspec.to_builtins(StatsAnswer(summary=summary_of(data[0] / "porto")))
    assert statistics.decode(msgspec.msgpack.encode(fields)).summary.samples == 4
    for key, value in (("sizes", [1]), ("classes", [{"name": "a"}]), ("patients", 0), ("histograms", [])):
        changed = fields | {"summary": fields["summary"] | {key: value}}
        assert statistics.decode(msgspec.msgpack.encode(changed)) is None
