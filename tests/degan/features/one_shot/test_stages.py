"""Makers, pool, student and stages over small teachers of the digits, without any run."""

import itertools
import json
import shutil

import numpy as np
import pytest
import torch

import degan.settings
from degan.core.runtime.final_exchange.bundle import FOLDER, Bundle
from degan.errors import UsageError
from degan.features.one_shot.makers import GanSampler, ImageNormalisation, Inverter
from degan.features.one_shot.pool import ImagePool
from degan.features.one_shot.student import Student
from degan.features.one_shot.teachers import Teacher, TeacherEnsemble
from tests.support.distilled import CLASSES, CPU, SHAPE, World, experiment


@pytest.fixture(scope="module")
def world():
    torch.set_num_threads(1)
    return World(experiment())


def inverter(world, **mode):
    settings = experiment(**mode)
    return Inverter(
        settings.mode, world.teachers(settings), ImageNormalisation(world.bundles, CPU), SHAPE, settings.seed
    )


def student_network(world):
    return world.learner().modules["classifier"].eval().requires_grad_(False)


# --- pictures ----------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_batch_is_a_function_of_its_number(world):
    maker, student = inverter(world), student_network(world)
    one, again, other = maker.make(3, student), inverter(world).make(3, student), maker.make(4, student)
    assert torch.equal(one.images, again.images) and torch.equal(one.labels, again.labels)
    assert not torch.equal(one.images, other.images)
    assert one.images.shape == (16, *SHAPE) and one.images.abs().max() <= 1
    assert (one.figures["teacher"], other.figures["teacher"]) == (1, 0)
    # The next batch of the same teacher is another one, too.
    assert not torch.equal(one.images, maker.make(5, student).images)


@pytest.mark.slow
def test_with_one_teacher_cycling_sampling_and_masking_are_the_same(world):
    """The teacher knows all classes, so the mask has nothing to cut."""
    student, found = student_network(world), []
    for teachers in ({"kind": "cycle"}, {"kind": "cycle", "mask": False}, {"kind": "sample", "count": 1}):
        settings = experiment(workers=1, teachers=teachers)
        teacher = Teacher(settings, world.bundles[0], SHAPE, CPU)
        scale = ImageNormalisation(world.bundles[:1], CPU)
        found.append(Inverter(settings.mode, [teacher], scale, SHAPE, 1).make(0, student).images)
    assert torch.equal(found[0], found[1]) and torch.equal(found[0], found[2])


@pytest.mark.costly
def test_more_updates_make_pictures_that_the_teacher_knows():
    learned = World(experiment(), steps=60)
    by, student = {"kind": "inversion", "preset": "small", "compete": 0, "jitter": 0}, student_network(learned)
    few, many = (inverter(learned, by=by | {"updates": updates}).make(0, student) for updates in (1, 40))
    assert many.figures["loss"] < few.figures["loss"]
    assert many.figures["teacher_accuracy"] > few.figures["teacher_accuracy"] + 0.3


@pytest.mark.costly
def test_adams_moments_stay_where_asked(world):
    student = student_network(world)
    by = {"kind": "inversion", "preset": "small", "updates": 3}
    fresh, kept = inverter(world, by=by), inverter(world, by=by | {"adam_reset": False})
    firsts = [maker.make(0, student).images for maker in (fresh, kept)]
    seconds = [maker.make(1, student).images for maker in (fresh, kept)]
    assert torch.equal(*firsts) and not torch.equal(*seconds)
    assert fresh.moments is None and kept.moments[2] == 6


@pytest.mark.slow
def test_a_masked_batch_has_the_classes_of_its_teacher():
    halves = World(experiment(split={"kind": "classes", "groups": [[0, 1, 2, 3, 4], [5, 6, 7, 8, 9]]}), steps=1)
    student = student_network(halves)
    assert set(inverter(halves).make(0, student).labels.tolist()) <= set(range(5))
    assert set(inverter(halves).make(1, student).labels.tolist()) <= set(range(5, 10))
    both = inverter(halves, teachers={"kind": "cycle", "mask": False}).make(0, student).labels
    assert both.min() < 5 <= both.max()
    ensemble = TeacherEnsemble(halves.teachers(), "counts")
    assert ensemble.weights[0].tolist() == [1.0] * 5 + [0.0] * 5, "the word of who has seen a class"


@pytest.mark.slow
def test_pictures_of_generators_have_the_classes_of_their_workers():
    halves = World(experiment(split={"kind": "classes", "groups": [[3], [7]]}, by={"kind": "generators"}), steps=1)
    made = GanSampler(halves.settings.mode, halves.teachers(), 1).make(0, student_network(halves))
    assert made.labels.tolist() == [3] * 8 + [7] * 8 and made.images.shape == (16, *SHAPE)


@pytest.mark.slow
def test_pictures_may_begin_with_a_generator(world):
    with_pairs = World(
        experiment(by={"kind": "inversion", "preset": "small", "updates": 8, "start": "generator"}), steps=1
    )
    made = inverter(with_pairs, by={"kind": "inversion", "preset": "small", "updates": 8, "start": "generator"})
    found = made.make(0, student_network(with_pairs))
    assert found.images.shape == (16, *SHAPE) and torch.isfinite(found.images).all()


# --- the pool ----------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_pool_that_was_cut_off_goes_on_with_its_batch(world, tmp_path):
    maker, student = inverter(world), student_network(world)
    pool = ImagePool(tmp_path, 16, SHAPE, CLASSES)
    made = [maker.make(number, student) for number in range(3)]
    for one in made[:2]:
        pool.add(one, torch.zeros(16, CLASSES))
    with open(tmp_path / "pool" / "images.u8", "ab") as file:
        file.write(b"half a batch")
    with open(tmp_path / "pool" / "batches.jsonl", "a") as file:
        file.write('{"batch": 2, "half')
    again = ImagePool(tmp_path, 16, SHAPE, CLASSES)
    assert len(again) == 32
    again.add(made[2], torch.zeros(16, CLASSES))
    images, labels = again.take(np.arange(48))
    assert torch.equal(labels, torch.cat([one.labels for one in made]))
    assert (images - torch.cat([one.images for one in made])).abs().max() <= 1 / 255 + 1e-6
    assert len(ImagePool(tmp_path, 16, SHAPE, CLASSES)) == 48
    with pytest.raises(UsageError, match="another experiment"):
        ImagePool(tmp_path, 8, SHAPE, CLASSES)


# --- the student -------------------------------------------------------------------------------


def same(one, other):
    return all(
        torch.equal(one.network.state_dict()[name], other.network.state_dict()[name])
        for name in one.network.state_dict()
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "student", [{}, {"labels": "soft", "own_data": True, "ensemble": "learned"}], ids=["hard", "soft"]
)
def test_stages_that_end_anywhere_go_on_to_the_same_bits(world, tmp_path, student):
    settings = experiment(student=student)
    whole = world.stages(tmp_path / "whole", settings)
    assert whole.run()
    incarnations, has_ended = 0, False
    while not has_ended:
        # Each ends after two batches or epochs.
        calls = itertools.count()
        parts = world.stages(tmp_path / "parts", settings, is_leaving=lambda calls=calls: next(calls) >= 2)
        incarnations, has_ended = incarnations + 1, parts.run()
    assert incarnations > 2 and same(whole._student, parts._student)
    for name in ("images.u8", "labels.i2"):
        assert (tmp_path / "whole/pool" / name).read_bytes() == (tmp_path / "parts/pool" / name).read_bytes()
    results = [json.loads((tmp_path / which / "student/results.json").read_text()) for which in ("whole", "parts")]
    for part in ("rows", "confusion"):
        assert results[0][part] == results[1][part]
    who = [row["who"] for row in results[0]["rows"]]
    assert (
        who[:3] == ["teacher 0", "teacher 1", "mean of the teachers' weights"] and who[-1] == "student, best held-out"
    )


@pytest.mark.costly
def test_a_student_on_its_own_begins_with_the_same_pictures(world, tmp_path):
    settings = experiment(student={"labels": "soft", "ensemble": "learned"})
    whole, alone = (world.stages(tmp_path / name, settings) for name in ("whole", "alone"))
    assert whole.run() and alone.run("student")
    assert same(whole._student, alone._student)


@pytest.mark.slow
def test_a_student_of_another_network_is_refused(world, tmp_path):
    world.stages(tmp_path).run()
    other = degan.settings.build(
        {
            **degan.settings.parse(degan.settings.dump(world.settings)),
            "classifier": {"name": "resnet", "depth": 8, "width": 16, "norm": "batch", "image_size": 8},
        }
    )
    with pytest.raises(UsageError, match="last.safetensors"):
        Student(other, tmp_path, SHAPE, CLASSES, None, CPU)


def test_class_weights_for_a_class_that_nobody_has_are_refused(tmp_path):
    halves = World(experiment(split={"kind": "classes", "groups": [[0, 1], [2, 3]]}), steps=1)
    weights = [1.0] * 9 + [4.0]
    with pytest.raises(UsageError, match="no worker has class 9"):
        halves.stages(tmp_path, experiment(student={"class_weights": weights}))
    with pytest.raises(UsageError, match="class_weights: 3 .* 10 "):
        halves.stages(tmp_path, experiment(student={"class_weights": weights[:3]}))


# --- bundles -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_bundle_on_disk_is_the_same(world, tmp_path):
    bundle = world.bundles[1]
    sizes = {name: vector.size for name, vector in bundle.vectors.items()}
    bundle.write(tmp_path / FOLDER)
    found = Bundle.read(tmp_path / FOLDER, 1, sizes, CLASSES, 1)
    assert found.facts == bundle.facts and all((found.vectors[n] == v).all() for n, v in bundle.vectors.items())
    shutil.copy(tmp_path / FOLDER / "1.safetensors", tmp_path / FOLDER / "2.safetensors")
    (tmp_path / FOLDER / "3.safetensors").write_bytes(b"none")
    for worker, told, more in (
        (2, "networks differ", {"sizes": sizes | {"classifier": 3}}),
        (2, "classes", {"classes": 7}),
        (3, "cannot be read", {}),
        (9, "cannot be read", {}),
    ):
        asked = {"sizes": sizes, "classes": CLASSES, "channels": 1} | more
        with pytest.raises(UsageError, match=told):
            Bundle.read(tmp_path / FOLDER, worker, **asked)
