"""One-shot runs in threads: the exchange, what is left out, and workers that end anywhere and come back."""

import json
import threading

import numpy as np
import pytest

from degan.assemble import needs
from degan.core.runtime.final_exchange.bundle import FOLDER, workers_in
from degan.core.runtime.final_exchange.bundles import RECORD_FILE
from degan.errors import UsageError
from degan.features.attack.command import main as attack
from degan.features.one_shot.makers import Inverter
from degan.storage.runs.lines import read_lines, read_object
from tests.support.distilled import experiment
from tests.support.ends import Killed, live

pytestmark = pytest.mark.slow


def files(out, worker=0):
    """Everything that a student ends with, but the times."""
    home = out / f"w{worker}"
    found = {name: (home / name).read_bytes() for name in ("pool/images.u8", "pool/labels.i2")}
    rows = json.loads((home / "student" / "results.json").read_text())["rows"]
    return found | {"rows": rows}


@pytest.fixture(scope="module")
def whole(tmp_path_factory):
    """An undisturbed run."""
    out = tmp_path_factory.mktemp("whole")
    # On a busy machine a heartbeat may be late by a second.
    return out, live(experiment(3, lease_s=6), out)


def test_every_student_has_the_same_bundles_and_becomes_the_same(whole):
    out, modes = whole
    assert [workers_in(out / f"w{worker}" / FOLDER) for worker in modes] == [[0, 1, 2]] * 3
    assert files(out, 0) == files(out, 1) == files(out, 2)
    assert [row["who"] for row in files(out)["rows"]][:3] == ["teacher 0", "teacher 1", "teacher 2"]


def test_a_bundle_travels_once_to_each_student(whole):
    out, modes = whole
    size = needs(experiment(3), modes[0].context.learner).state_bytes
    for worker in modes:
        last = read_lines(out / f"w{worker}" / "stats.jsonl")[-1]
        # Besides: the lease's greeting, and the small facts of a bundle.
        assert 2 * size <= last["sent_bytes"] < 2 * (size + 4000)
        assert 2 * size <= last["received_bytes"] < 2 * (size + 4000)


def test_bundles_can_be_attacked(whole, capsys):
    assert attack([str(whole[0]), "--kind", "threshold", "--kind", "linkability", "--json"]) == 0
    found = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert {line["attack"] for line in found} == {"threshold", "linkability"}


@pytest.mark.costly
def test_a_bundle_has_what_it_may(tmp_path):
    settings = experiment(2, codec="raw", share_histograms=False, students=[0])
    modes = live(settings, tmp_path)
    assert {*modes[1].bundles.own().counts} == {1.0}
    size = needs(settings, modes[0].context.learner).state_bytes
    assert size > 1.9 * needs(experiment(2), modes[0].context.learner).state_bytes
    assert size <= read_lines(tmp_path / "w1" / "stats.jsonl")[-1]["sent_bytes"] < size + 4000


@pytest.mark.costly
def test_a_worker_that_trains_no_student_publishes_and_ends(tmp_path):
    live(experiment(3, students=[1]), tmp_path)
    assert [(tmp_path / f"w{worker}" / "student").exists() for worker in range(3)] == [False, True, False]


@pytest.mark.costly
@pytest.mark.parametrize(
    "when",
    [
        pytest.param("images: batch 1 of", marks=pytest.mark.release),
        pytest.param("images: batch 3 of", marks=pytest.mark.release),
        "student: epoch 1 of",
    ],
)
def test_a_worker_that_is_killed_in_a_stage_goes_on_to_the_same_end(whole, tmp_path, when):
    def tell(worker, text):
        if worker == 1 and text.startswith(when):
            raise Killed

    live(experiment(3), tmp_path, tell=tell)
    assert not (tmp_path / "w1" / "student" / "results.json").exists()
    live(experiment(3), tmp_path, workers=[1])
    assert files(tmp_path, 1) == files(whole[0], 1)


def test_a_worker_that_dies_while_it_teaches_is_not_awaited_for_ever(tmp_path):
    def kill(worker, mode):
        def step(number, *rest, own=mode.step):
            if number == 5:
                raise Killed
            return own(number, *rest)

        if worker == 1:
            mode.step = step

    modes = live(experiment(3, deadline_s=60), tmp_path, change=kill)
    assert modes[0].stats()["wait_s"] < 60
    record = read_object(tmp_path / "w0" / FOLDER / RECORD_FILE)
    assert (record["workers"], record["late"]) == ([0, 2], [1])


@pytest.mark.costly
def test_bundles_that_cannot_be_used_are_left_out_and_counted(tmp_path):
    def spoil(worker, mode):
        def own(original=mode.bundles.own):
            bundle = original()
            if worker == 2:
                vectors = {name: vector * np.float32("nan") for name, vector in bundle.vectors.items()}
                return bundle._replace(vectors=vectors)
            return bundle

        mode.bundles.own = own

    modes = live(experiment(3), tmp_path, change=spoil)
    assert read_object(tmp_path / "w0" / FOLDER / RECORD_FILE)["workers"] == [0, 1]
    assert modes[0].stats()["dropped"] == {"not_finite": 1}
    assert [row["who"] for row in files(tmp_path)["rows"]][:3] == [
        "teacher 0",
        "teacher 1",
        "mean of the teachers' weights",
    ]


def test_too_few_bundles_in_time_are_one_line(tmp_path):
    def be_silent(worker, mode):
        if worker:
            mode.bundles.publish = lambda bus: None

    with pytest.raises(UsageError, match=r"1 of 3 bundles arrived within 1 s \(mode.deadline_s\)"):
        live(experiment(3, deadline_s=1, students=[0]), tmp_path, change=be_silent)


# --- students that share the work -----------------------------------------------------------------


@pytest.fixture
def made(monkeypatch):
    """By thread the numbers of the batches that were made."""
    found = {}

    def make(self, number, student, own=Inverter.make):
        found.setdefault(threading.get_ident(), []).append(number)
        return own(self, number, student)

    monkeypatch.setattr(Inverter, "make", make)
    return found


# On a busy machine a heartbeat may be late by a second, and a student without a lease is not there for the others.
SHARED = {"student": {"first_batches": 12}, "cooperate": True, "lease_s": 6}


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    """The end of a student that makes all pictures itself."""
    out = tmp_path_factory.mktemp("alone")
    live(experiment(3, student=SHARED["student"]), out)
    return files(out)


@pytest.mark.costly
def test_students_share_the_work_and_end_as_each_would_alone(alone, tmp_path, made, monkeypatch):
    # A student that begins before the others would rightly make their batches too.
    all_begin, make = threading.Barrier(3), Inverter.make

    def make_with_the_others(self, number, student):
        if threading.get_ident() not in made:
            all_begin.wait(60)
        return make(self, number, student)

    monkeypatch.setattr(Inverter, "make", make_with_the_others)
    live(experiment(3, **SHARED), tmp_path)
    assert files(tmp_path, 0) == files(tmp_path, 1) == files(tmp_path, 2) == alone
    counts = [len(numbers) for numbers in made.values()]
    # 12 batches before the student learns, and one for each epoch; a few may be made twice at the start.
    assert (
        len(counts) == 3 and 14 <= sum(counts) <= 20 and {*range(14)} == {one for row in made.values() for one in row}
    )


@pytest.mark.costly
def test_the_share_of_a_dead_student_goes_to_the_others(alone, tmp_path, made):
    def tell(worker, text):
        if worker == 1 and text.startswith("images: batch 2 of"):
            raise Killed

    live(experiment(3, **SHARED), tmp_path, tell=tell)
    assert not (tmp_path / "w1" / "student" / "results.json").exists()
    assert files(tmp_path, 0) == files(tmp_path, 2) == alone
    live(experiment(3, **SHARED), tmp_path, workers=[1])
    assert files(tmp_path, 1) == alone
