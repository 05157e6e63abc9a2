"""An exact sum whose difference from an earlier one would expose a site leaves only with the operator's approval."""

import functools
import random
import shutil
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace
from PIL import Image

import degan.settings
from degan import user_code
from degan.assemble import build_setup
from degan.errors import UsageError
from degan.features.secure_sum import sum_guard
from degan.features.secure_sum.differences import Contribution, find_difference, samples_of
from degan.features.secure_sum.sum_record import HeldError, SumRecord
from degan.utils import service_terms

CLASSES = ("ill", "well", "rare")
TABLE = """
import torch, degan

def dataset():
    rows = torch.arange(2.0 * {rows}).reshape(-1, 2) + {shift}
    return rows, torch.arange({rows}) % 2

def classifier():
    return torch.nn.Sequential(degan.Standardise(2), torch.nn.Linear(2, 2))
"""


def settings_of(root, seats="abc", study="1", data=(), **blocks):
    values = {
        "name": "s",
        "peers": {"relay": "rediss://localhost:1", "seats": list(seats)},
        "data": {"name": "folder", "root": str(root), "classes": CLASSES[:2], "split": {"kind": "own"}, **dict(data)},
        "classifier": {"name": "logistic", "image_size": 8},
        "mode": {"name": "federated"},
        "privacy": {"secure_sum": "all"},
        "security": {"study": study * 16},
    }
    return degan.settings.build(values | blocks)


class Site:
    """A folder of images whose pixels and classes the test knows."""

    def __init__(self, root: Path, seed: int = 0):
        self.root, self.random, self._count = root, random.Random(seed), 0
        for name, count in zip(CLASSES, (6, 4, 2), strict=True):
            for _ in range(count):
                self.add(name)
        for name in CLASSES:
            self.add(name, "test")

    def add(self, name=None, part="train"):
        folder = self.root / part / (name or self.random.choice(CLASSES))
        folder.mkdir(parents=True, exist_ok=True)
        pixels = np.frombuffer(self.random.randbytes(64), np.uint8).reshape(8, 8)
        Image.fromarray(pixels).save(self._new_name(folder, ".png"))

    def remove(self):
        self._file().unlink()

    def relabel(self):
        file = self._file()
        file.rename(self._new_name(file.parent.with_name(self.random.choice(CLASSES)), file.suffix))

    def copy(self):
        file = self._file()
        self._new_name(file.parent, file.suffix).write_bytes(file.read_bytes())

    def convert(self):
        for file in sorted(self.root.glob("*/*/*")):
            with Image.open(file) as image:
                image.save(self._new_name(file.parent, self.random.choice((".png", ".bmp", ".tif"))))
            file.unlink()

    def _file(self):
        return self.random.choice(sorted(self.root.glob("train/*/*")))

    def _new_name(self, folder, suffix):
        self._count += 1
        return folder / f"{self._count}{suffix}"


def run(settings, has_trained=False):
    """Do what a worker does up to its first masked message; returns its setup."""
    setup = build_setup(settings, 0)
    sum_guard.guard_training(setup, Path(), has_trained)(dict.fromkeys(settings.seats, 1))
    return setup


def held(settings, **options):
    try:
        run(settings, **options)
    except HeldError as error:
        return error.difference
    return None


def trained_on(setup):
    images, labels = setup.shard.take(np.arange(len(setup.shard)))
    return Counter((image.numpy().tobytes(), setup.classes[label]) for image, label in zip(images, labels, strict=True))


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("seed", range(4))
def test_in_any_sequence_exactly_the_new_differences_wait(tmp_path, monkeypatch, seed):
    site = Site(tmp_path / "data", seed)
    draw = site.random
    seats, study, data = "abc", "1", {}
    cohorts, sample_sets, approved = [], [], []
    for _ in range(14):
        match draw.choice(["same", "same", "convert", "files", "seats", "classes", "folds", "study"]):
            case "convert":
                site.convert()
            case "files":
                draw.choice([site.add, site.remove, site.relabel, site.copy])()
            case "seats":
                seats = "a" + "".join(draw.sample("bcd", draw.choice([2, 3])))
            case "classes":
                data["classes"] = draw.sample(CLASSES[:2], 2) + ["rare"] * draw.randrange(2)
            case "folds":
                data |= {"folds": 2, "fold": draw.randrange(2)}
            case "study":
                study = draw.choice("123")
        settings = settings_of(site.root, seats, study, data, seed=draw.randrange(9))
        samples = trained_on(build_setup(settings, 0)), set(settings.data.classes)
        cohort = {(study, seat) for seat in seats}
        monkeypatch.delenv(service_terms.APPROVED, raising=False)

        difference = held(settings)
        is_new_cohort = bool(cohorts) and cohort not in cohorts
        is_new_samples = bool(sample_sets) and samples not in sample_sets
        assert (difference is not None) == (is_new_cohort or is_new_samples)
        if difference is not None:
            assert (bool(difference.cohort), bool(difference.key)) == (is_new_cohort, is_new_samples)
            exposed = {seat for one in cohorts * is_new_cohort for _, seat in one ^ cohort}
            assert set(difference.exposed) == exposed - {"a"}
            if draw.random() < 0.4:
                continue
            approved += difference.approvals
            monkeypatch.setenv(service_terms.APPROVED, "\n".join(approved))
            assert held(settings) is None
        cohorts.append(cohort)
        sample_sets.append(samples)


def test_the_operator_is_told_the_closest_sum_also_of_those_that_wait(tmp_path):
    site = Site(tmp_path)
    run(settings_of(tmp_path, name="first"))
    for _ in range(5):
        site.add("ill")
    assert "of first and these masked updates differ in 5 of" in held(settings_of(tmp_path, name="second")).reasons[0]
    site.add("well")
    (reason,) = held(settings_of(tmp_path)).reasons
    assert "second" in reason and "differ in 1 of this site's samples (well: 1)" in reason


def test_rounds_of_secret_batches_and_resumed_runs_are_compared_by_their_sites_alone(tmp_path):
    site = Site(tmp_path)
    uniform = functools.partial(settings_of, mode={"name": "federated", "weighting": "uniform"})
    run(uniform(tmp_path))
    site.add("ill")
    assert held(uniform(tmp_path, data={"batch_size": 4})) is None
    assert held(uniform(tmp_path), has_trained=True) is None
    assert held(uniform(tmp_path, data={"batch_size": 4}, optimiser={"accumulate": 3})).key
    assert held(uniform(tmp_path, "abcd", data={"batch_size": 4})).exposed == ("d",)
    assert held(uniform(tmp_path, "abcd"), has_trained=True).exposed == ("d",)


def test_a_sum_that_never_left_holds_up_no_other(tmp_path):
    Site(tmp_path)
    sum_guard.guard_training(build_setup(settings_of(tmp_path, "abcd"), 0), tmp_path, False)
    assert held(settings_of(tmp_path, "abc")) is None


def test_two_runs_at_once_are_compared_before_the_second_leaves(tmp_path):
    Site(tmp_path)
    setups = [build_setup(settings_of(tmp_path, seats), 0) for seats in ("abc", "abcd")]
    first, second = (sum_guard.guard_training(setup, tmp_path, False) for setup in setups)
    first(dict.fromkeys("abc", 1))
    with pytest.raises(HeldError, match="--approve a[+]b[+]c[+]d"):
        second(dict.fromkeys("abcd", 1))


def test_other_data_in_another_study_is_another_site(tmp_path):
    Site(tmp_path / "one", seed=1), Site(tmp_path / "two", seed=2)
    run(settings_of(tmp_path / "one"))
    assert held(settings_of(tmp_path / "two", "abcd", study="2")) is None
    assert held(settings_of(tmp_path / "two")).key


@pytest.mark.slow
@pytest.mark.parametrize("is_hashable", [True, False])
def test_the_sums_of_a_table_wait_if_a_row_has_changed(tmp_path, monkeypatch, is_hashable):
    if not is_hashable:
        monkeypatch.setattr(sum_guard, "item_digests", lambda items, count: None)

    def held_with(rows, shift, secure_sum=3):
        (code := tmp_path / f"table_{rows}_{shift}.py").write_text(TABLE.format(rows=rows, shift=shift))
        user_code.use(str(code))
        try:
            table = {"name": "own", "root": None, "classes": [], "batch_size": 4}
            blocks = {"classifier": {"name": "own"}, "privacy": {"secure_sum": secure_sum}}
            setup = build_setup(settings_of("", "abcd", data=table, **blocks), 0)
            setup.history = setup.history if is_hashable else None
            sum_guard.guard_training(setup, tmp_path, False)(dict.fromkeys("abcd", 1))
        except HeldError as error:
            return error.difference
        finally:
            user_code.give({})

    assert held_with(20, 0) is None and held_with(20, 0) is None
    assert held_with(20, 1).key and held_with(30, 0).key and held_with(30, 0, secure_sum=None).key


def contribution(cohort, is_masked=True, kind="sums", count=20, **more):
    samples = samples_of(("ill", str(number)) for number in range(count))
    values = {"study": "1", "seat": "a", "experiment": "e", "seats": tuple(cohort), "cohort": tuple(cohort)}
    return Contribution(kind=kind, is_masked=is_masked, samples=samples, data=samples, **values, **more)


@pytest.mark.parametrize(
    ("earlier", "new", "exposed", "has_key"),
    [
        (contribution("abc", is_masked=False), contribution("abcd"), "d", False),
        (contribution("abcd"), contribution("abc", is_masked=False), "d", False),
        (contribution("abcd", is_masked=False), contribution("abc"), "", False),
        (contribution("ab", is_masked=False), contribution("abc", is_masked=False, count=21), "", False),
        (contribution("abc", kind="statistics"), contribution("abcd"), "d", False),
        (contribution("abc", kind="statistics"), replace(contribution("abc"), samples={}), "", False),
        (contribution("abc", kind="statistics"), contribution("abc", count=21), "", True),
        (contribution("abc"), contribution("abc", kind="statistics", count=21), "", True),
        (
            contribution("abc", False, "statistics"),
            contribution("abc", False, "statistics", 29, min_change=10),
            "",
            True,
        ),
        (
            contribution("abc", False, "statistics"),
            contribution("ab", False, "statistics", 30, min_change=10),
            "",
            False,
        ),
    ],
)
def test_training_and_statistics_masked_or_not_share_one_record(earlier, new, exposed, has_key):
    difference = find_difference(new, [earlier])
    assert (difference.exposed, bool(difference.key)) == (tuple(exposed), has_key)


def test_the_reason_names_an_earlier_sum_of_the_same_kind():
    earlier = [contribution("abc", kind="statistics"), replace(contribution("abc"), experiment="training")]
    assert "sums of training" in find_difference(contribution("abcd"), earlier).cohort_reason


def test_a_record_that_cannot_be_used_stops_every_sum(tmp_path, monkeypatch):
    SumRecord().add(contribution("abc"))
    (entry,) = SumRecord().folder.glob("*.json")
    entry.write_text("{")
    with pytest.raises(UsageError, match=entry.name):
        sum_guard.SumGuard(contribution("abc", is_masked=False), tmp_path).release_unmasked(list("abc"))
    with pytest.raises(UsageError, match=entry.name):
        sum_guard.SumGuard(contribution("abc"), tmp_path).check()

    monkeypatch.setenv("DEGAN_LEDGER", str(entry))
    with pytest.raises(UsageError, match="DEGAN_LEDGER"):
        sum_guard.SumGuard(contribution("abc"), tmp_path).check()


@pytest.mark.parametrize(("first", "second"), [(True, True), (True, False), (False, True), (False, False)])
def test_a_seat_of_the_same_name_in_another_study_may_be_another_site(first, second):
    earlier, new = contribution("abc", first), replace(contribution("abc", second), study="2")
    assert find_difference(new, [earlier]).exposed == (("b", "c") if first or second else ())
    assert not find_difference(new, [earlier]).without(["a+b+c"])
    assert not find_difference(new, [earlier, new]), "only the study's first sum waits"


@pytest.mark.parametrize("order", [1, -1], ids=["dropped", "added"])
def test_a_site_that_lacks_a_class_waits_like_one_that_has_it(tmp_path, monkeypatch, order):
    Site(tmp_path / "has", seed=1), Site(tmp_path / "lacks", seed=2)
    for folder in tmp_path.glob("lacks/*/rare"):
        shutil.rmtree(folder)
    first, second = [{"classes": CLASSES}, {"classes": CLASSES[:2]}][::order]
    for study, site in enumerate(("has", "lacks")):
        settings = functools.partial(settings_of, tmp_path / site, "abc", str(study))
        run(settings(first))
        assert held(settings(first | {"classes": first["classes"][::-1]})) is None
        difference = held(settings(second))
        assert "rare" in difference.samples_reason
        monkeypatch.setenv(service_terms.APPROVED, difference.key)
        assert held(settings(second)) is None


def test_a_stored_sum_without_classes_holds_up_no_repetition():
    stored, new = contribution("abc"), contribution("abc", classes=("ill", "rare"))
    assert not find_difference(new, [contribution("abc", count=30), stored])
    assert find_difference(replace(new, classes=("ill",)), [stored, new]).key not in ("", new.key)


# --- counts beside the sums ----------------------------------------------------------------------------

SMALL_BATCHES = {"batch_size": 2}


def count_in_hello(settings):
    """The site's number of samples, which the organiser reads before any sum is made."""
    setup = build_setup(settings, 0)
    sum_guard.guard_training(setup, Path(), False)
    assert setup.outgoing.sends("samples")
    return setup.context(print).peer_info["samples"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second"),
    [("all", "all"), ("all", None), (None, "all"), ("all", 3)],
)
def test_the_counts_of_two_experiments_give_a_class_away_only_with_approval(tmp_path, monkeypatch, first, second):
    Site(tmp_path)
    with_rare = settings_of(tmp_path, "abcd", data=SMALL_BATCHES | {"classes": CLASSES}, privacy={"secure_sum": first})
    without = settings_of(tmp_path, "abcd", data=SMALL_BATCHES, privacy={"secure_sum": second})
    count = count_in_hello(with_rare)
    with pytest.raises(HeldError, match="rare: 2") as raised:
        count_in_hello(without)

    monkeypatch.setenv(service_terms.APPROVED, "\n".join(raised.value.difference.approvals))
    assert count - count_in_hello(without) == 2


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"folds": 2, "fold": 0}, {"exclude": ["train/ill/1.png"]}, {"validation": 0.3}])
def test_a_count_waits_after_any_other_selection_but_not_without_a_secure_sum(tmp_path, change):
    Site(tmp_path / "plain", seed=1), Site(tmp_path / "secure", seed=2)
    for data in (SMALL_BATCHES, SMALL_BATCHES | change):
        count_in_hello(settings_of(tmp_path / "plain", study="2", data=data, privacy={}))
    for seed in (0, 1):
        count_in_hello(settings_of(tmp_path / "secure", data=SMALL_BATCHES, seed=seed))
    assert held(settings_of(tmp_path / "secure", data=SMALL_BATCHES | change)).key
    assert not SumRecord().of_seat("1" * 16, "a"), "no sum has left"


def test_a_count_is_compared_with_another_kind_of_sum_and_with_an_earlier_releases_weight():
    new = contribution("abc", kind="updates", shows_count=True)
    assert find_difference(new, [contribution("abc", count=21, shows_count=True)]).key
    for weight, is_held in ((20, False), (21, True), (1, False)):
        earlier = replace(contribution("abc", kind="updates", weights={"a": weight}), samples=None)
        assert bool(find_difference(new, [earlier]).key) == is_held
