"""The settings that degan 0.4.0 did not compare: its digests, sites and results stay valid."""

import msgspec
import pytest

import degan.settings
from degan.core.runtime.connect import fingerprint
from degan.features.study.organiser import earlier
from degan.features.study.records import sites
from degan.storage.runs import polled, provenance
from tests.support.leaves import SMALLEST, TEACHER

CLASSIFIER = {"model": None, "classifier": TEACHER}
CASES = {
    "gan": ("lr_scale", {}),
    "one_shot": ("ema_decay", CLASSIFIER | {"mode": {"name": "one_shot", "by": {"kind": "generators"}}}),
    "classifier": ("lr_scale", CLASSIFIER),
    "paired": ("generator_lr", CLASSIFIER | {"classifier": {"name": "task", "adversarial": True}}),
}
# From degan 0.4.0, with the value 0.5: the fingerprint, and the digests of the experiment and the terms.
RELEASED = {
    "gan": ("e39a810630463c3a", "46dee683b82a5c24", "032bdaf7b027f629"),
    "one_shot": ("210c21ea8a31fbfe", "9c830102da429e36", "a9c3fa2e6e1d9115"),
    "classifier": ("5afa49ece79b2093", "36cf8beb4f055e48", "a6769aff261f5470"),
    "paired": ("5ab8c425b5bc1169", "4d73e437cda4ec85", "237d166da61b152a"),
}
each_case = pytest.mark.parametrize("case", ["gan", "one_shot"])


def settings(case, value=None):
    key, blocks = CASES[case]
    return degan.settings.build(SMALLEST | blocks | {"optimiser": {} if value is None else {key: value}})


@pytest.mark.parametrize("case", CASES)
def test_the_digests_are_the_released_ones(case):
    one = settings(case, 0.5)
    origin = provenance.of(one, 0)
    found = fingerprint(degan.settings.between_workers(one))
    assert (found.hex(), origin.experiment, origin.terms) == RELEASED[case]
    assert provenance.encode_mark(one, "a", origin).startswith(found)


@each_case
def test_a_result_counts_unless_it_is_known_to_have_another_value(case):
    ours = settings(case, 0.5)
    origins = [provenance.of(settings(case, value), seat) for seat, value in enumerate((0.5, 0.25, None))]
    origins.append(msgspec.structs.replace(provenance.of(ours, 3), rates=""))

    marks = {slot: provenance.encode_mark(ours, "a", one) for slot, one in enumerate(origins)}
    assert [mark.fits for mark in provenance.read_marks(ours, marks).values()] == [True, False, False, True]
    assert list(provenance.select_current(ours, {one.seat: one for one in origins})) == ["0", "3"]


def test_the_organiser_sets_aside_a_model_with_another_value(tmp_path):
    stored = settings("gan", 0.5)
    (tmp_path / "w0" / "checkpoints" / "000001").mkdir(parents=True)
    (tmp_path / "experiment.yaml").write_text(degan.settings.dump(stored))
    (tmp_path / polled.FILE).write_bytes(msgspec.json.encode(sites.Study([], {}, provenance.experiment_digest(stored))))
    found = [earlier.has_other_experiment(tmp_path, settings("gan", value), {}) for value in (0.5, 0.25, None)]
    assert found == [False, True, True]
