"""Every setting of a one-shot run counts: a change of it changes the pictures, the student, or what is measured."""

import hashlib

import pytest

from degan.features.one_shot.pool import FOLDER as POOL
from degan.features.one_shot.stages import RESULTS
from degan.features.one_shot.student import FOLDER, LAST_FILE
from degan.storage.runs.lines import read_object
from tests.support.distilled import World, experiment
from tests.support.leaves import leaves

pytestmark = pytest.mark.slow

# Settings of the exchange, which `tests/degan/modes/test_one_shot.py` changes, and those that need other teachers.
ELSEWHERE = {
    *("students", "codec", "share_histograms", "quorum", "deadline_s", "cooperate", "generator"),
    *("by[inversion].start", "teachers[cycle].mask"),
}
INVERSION = {"kind": "inversion", "preset": "small", "updates": 6}
SAMPLE = {"kind": "sample", "count": 1}
SOFT = {"labels": "soft"}


def by(**changes):
    return {"by": INVERSION | changes}


def student(**changes):
    return {"student": changes}


# For each setting two experiments that differ in it alone.
CHANGES = {
    "by[inversion].preset": (by(), by(preset="paper")),
    "by[inversion].updates": (by(), by(updates=5)),
    "by[inversion].lr": (by(), by(lr=0.2)),
    "by[inversion].tv": (by(), by(tv=0.1)),
    "by[inversion].l2": (by(), by(l2=0.1)),
    "by[inversion].bn": (by(), by(bn=2.0)),
    "by[inversion].compete": (by(), by(compete=1.0)),
    "by[inversion].js": (by(), by(js="true")),
    "by[inversion].jitter": (by(), by(jitter=1)),
    "by[inversion].adam_reset": (by(), by(adam_reset=False)),
    "by[inversion].keep": (by(lr=9.0), by(lr=9.0, keep="last")),
    "teachers[sample].count": ({"teachers": SAMPLE}, {"teachers": SAMPLE | {"count": 2}}),
    "teachers[sample].class_weights": ({"teachers": SAMPLE}, {"teachers": SAMPLE | {"class_weights": "across"}}),
    "student.epochs": (student(), student(epochs=3)),
    "student.epoch_steps": (student(), student(epoch_steps=5)),
    "student.batch": (student(), student(batch=17)),
    "student.first_batches": (student(), student(first_batches=3)),
    "student.new_batches": (student(), student(new_batches=2)),
    "student.lr": (student(), student(lr=0.2)),
    "student.momentum": (student(), student(momentum=0.5)),
    "student.weight_decay": (student(), student(weight_decay=0.1)),
    "student.drops": (student(), student(drops=[1])),
    "student.labels": (student(), student(labels="soft")),
    "student.temperature": (student(**SOFT), student(**SOFT, temperature=2.0)),
    "student.ensemble": (student(**SOFT), student(**SOFT, ensemble="uniform")),
    "student.augment": (student(), student(augment="none")),
    "student.own_data": (student(), student(own_data=True)),
    "student.class_weights": (student(), student(class_weights=[2.0, *[1.0] * 9])),
}


@pytest.fixture(scope="module")
def outcome(tmp_path_factory):
    """The end of an experiment; each is run once."""
    world, known = World(experiment()), {}

    def find(changes):
        key = repr(changes)
        if key not in known:
            home = tmp_path_factory.mktemp("home")
            assert world.stages(home, experiment(**changes)).run()
            files = [home / POOL / "images.u8", home / FOLDER / LAST_FILE]
            sums = [hashlib.sha256(path.read_bytes()).hexdigest() for path in files]
            known[key] = sums, read_object(home / FOLDER / RESULTS)["rows"]
        return known[key]

    return find


@pytest.mark.release
@pytest.mark.parametrize("path", CHANGES)
def test_a_setting_changes_the_outcome(outcome, path):
    before, after = CHANGES[path]
    assert outcome(before) != outcome(after)


def test_every_setting_is_changed():
    mine = {path.removeprefix("mode[one_shot].") for path in leaves() if path.startswith("mode[one_shot].")}
    assert CHANGES.keys() | ELSEWHERE == mine and not CHANGES.keys() & ELSEWHERE
