"""Each symptom at its borders, and none in a healthy run."""

from pathlib import Path

import pytest

import degan.settings
from degan.storage.runs import symptoms
from degan.storage.runs.folder import read_run
from degan.storage.runs.records import Records, WorkerRecord

UNEVEN = "data.split.kind=dirichlet"


def records_of(steps=1000, d_loss=lambda step: 1.0, values=None, batches=1, **more) -> Records:
    records = Records({0: WorkerRecord(0)})
    for step in range(10, steps + 1, 10):
        records.workers[0].add({"step": step, "images": 16 * batches * step, "d_loss": d_loss(step), **more})
    for name, value in (values or {}).items():
        records.add_metric({"step": steps, "worker": 0, "metric": name, "value": value})
    return records


def told(records: Records, *words: str) -> list[str]:
    settings = degan.settings.load("smoke", ["peers=2", "data.batch_size=16", *words])
    return [symptom.sentence for symptom in symptoms.detect(records, settings)]


@pytest.mark.parametrize(
    ("loss", "value", "count"),
    [
        ("non_saturating", 0.04, 1),
        ("non_saturating", 0.06, 0),
        ("hinge", 0.0, 1),
        ("hinge", 0.2, 0),
        ("hinge", None, 0),
        ("least_squares", 0.004, 1),
        ("least_squares", 0.04, 0),
        ("wasserstein_gp", 0.0, 0),
    ],
)
def test_near_zero_depends_on_the_loss(loss, value, count):
    assert len(told(records_of(d_loss=lambda step: value), f"loss={loss}")) == count


def test_a_discriminator_wins_over_a_long_and_recent_stretch():
    with_a_spike = records_of(d_loss=lambda step: 5.0 if step <= 500 or step == 900 else 0.01)
    assert told(with_a_spike) == [
        "The discriminator has won on worker 0 (d_loss below 0.05 for 500 batches): set regularisation.augment, "
        "lower optimiser.discriminator_lr, or use model.name: projected."
    ]
    assert "augment" not in told(with_a_spike, "regularisation.augment=[color]")[0]
    assert not told(records_of(400, lambda step: 0.0))
    assert not told(records_of(d_loss=lambda step: float(step < 700)))
    assert not told(records_of(d_loss=lambda step: float(step > 900)))
    assert told(records_of(40, lambda step: 0.0, batches=20))


def test_classes_collapse_after_the_beginning():
    few = {"coverage500_classes": 6.0, "classes": 10.0}
    assert told(records_of(values=few), UNEVEN) == [
        "Classes have collapsed on worker 0 (the samples show 6 of 10): set conditional: true, "
        "or let the workers exchange more often."
    ]
    assert not told(records_of(990, values=few)) and told(records_of(50, values=few, batches=20))
    for change in ({"coverage500_classes": 7.0}, {"classes": 400.0}, {"test_samples_classifier": 12.0}):
        assert not told(records_of(values=few | change))


def test_a_worker_alone_need_not_draw_classes_that_it_lacks():
    few = {"coverage500_classes": 2.0, "classes": 10.0}
    assert not told(records_of(values=few), UNEVEN, "mode.name=local")
    assert not told(records_of(values=few, alone_steps=900, live_peers=0), UNEVEN)
    (sentence,) = told(records_of(values=few), "data.split.kind=iid", "mode.name=local")
    assert sentence.endswith("): set conditional: true.")


@pytest.mark.parametrize(
    ("share", "floor", "count"),
    [(0.002, 0, 0), (0.02, 0, 1), (0, 0, 0), (0.2, 0.1, 0), (0.21, 0.1, 1), (None, 0, 0), (0.5, None, 0)],
)
def test_copies_are_above_twice_the_floor(share, floor, count):
    records = records_of(10, values={"copies500_dinov2": share, "copies500_dinov2_floor": floor})
    assert len(told(records)) == len(symptoms.detect(records, None)) == count


def test_the_value_of_an_earlier_leader_does_not_count():
    records = records_of(10, values={"copies500_dinov2": 0.5, "copies500_dinov2_floor": 0.0}, leader=0)
    assert told(records)
    records.add_metric({"step": 20, "worker": 1, "metric": "copies500_dinov2", "value": 0.0})
    assert not told(records)


@pytest.mark.slow
def test_no_golden_run_has_a_symptom():
    paths = (Path(__file__).parents[3] / "golden").rglob("metrics.jsonl")
    runs = [read_run(path.parent, with_images=False) for path in paths]
    assert runs and not [run.folder for run in runs if symptoms.detect(run, run.experiment)]


@pytest.mark.parametrize(("steps", "variety", "count"), [(1000, 0.4, 1), (1000, 0.7, 0), (100, 0.1, 0)])
def test_one_picture_for_each_class_is_a_collapse(steps, variety, count):
    sentences = told(records_of(steps, values={"variety300_dinov2": variety}))
    assert ["repeat a few images" in sentence for sentence in sentences] == [True] * count


@pytest.mark.parametrize("gain", [1, 10])
def test_a_collapse_names_a_high_class_gain(gain):
    settings = degan.settings.load("detail", [f"model.class_gain={gain}", "model.class_gain_fades_after=0"])
    (symptom,) = symptoms.detect(records_of(values={"variety300_dinov2": 0.4}), settings)
    assert ("model.class_gain" in symptom.sentence) == (gain > 1)
