"""A site's images do not leave inside its generator: small classes are left out, and a generator that copies stays."""

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from PIL import Image

import degan.settings
from degan.assemble import build_setup
from degan.core.runtime import site_generator
from degan.core.runtime.final_exchange.bundle import workers_in
from degan.data.base import ImageSource
from degan.errors import DataError, UsageError
from degan.features.study.disclosure import disclosure
from degan.storage.artifacts.image_grids import to_uint8
from tests.degan.metrics.test_copies import blurred, textures
from tests.support import ends

IMAGES = textures(100, 0)
STUDY = {"security": {"study": "study-0123"}}
ONE_SHOT = {"name": "one_shot", "by": {"kind": "generators"}, "deadline_s": 10}


def site(folder, first=0, **counts):
    """Write a site's training images, with two test images of each class."""
    numbers = iter(range(first, len(IMAGES)))
    for name, count in counts.items():
        for part in ["train"] * count + ["test"] * 2:
            (folder / part / name).mkdir(parents=True, exist_ok=True)
            number = next(numbers)
            Image.fromarray(to_uint8(IMAGES)[number, ..., 0]).save(folder / part / name / f"{number}.png")
    return str(folder)


def experiment(root, mode="mixture", split="own", **more):
    data = {"name": "folder", "root": root, "classes": ["a", "b"], "channels": 1, "batch_size": 4}
    values = {"name": "sites", "peers": 2, "device": "cpu", "data": data | {"split": {"kind": split}}}
    values |= {"model": {"name": "mlp", "latent": 4, "hidden": 8, "image_size": 16}, "conditional": True}
    values |= {"mode": {"name": mode} if isinstance(mode, str) else mode}
    return degan.settings.build(values | {"run": {"steps": 2, "evaluate_every": 0, "snapshot_every": 0}} | more)


def copy_from(pair, images):
    """Make a pair's EMA draw blurred copies."""
    pair.sample = lambda latents, labels=None: blurred(images[torch.arange(len(latents)) % len(images)])


@pytest.mark.parametrize(
    ("mode", "split", "labels"),
    [
        *((mode, "own", {0}) for mode in ("mixture", "federated", "gossip", "partial_exchange", "cellular")),
        ("local", "own", {0, 1}),
        ("mixture", "iid", {0, 1}),
    ],
)
def test_only_a_site_that_sends_its_generator_leaves_out_a_class_of_nine(tmp_path, mode, split, labels):
    setup = build_setup(experiment(site(tmp_path, a=10, b=9), mode, split), 0)
    assert set(setup.shard.labels) == labels
    assert any("does not train on b" in line for line in setup.check()) == (labels == {0})
    assert any("10 patients" in line for line in disclosure(setup.outgoing)) == (labels == {0})
    assert (setup.peer_info["histogram"][1] == 0) == (labels == {0})


@pytest.mark.parametrize(
    ("numbers", "patients"), [(np.arange(40), np.arange(40) % 9), (np.arange(40) % 9, None)], ids=["slices", "copies"]
)
def test_many_images_of_nine_patients_are_refused(numbers, patients):
    source = ImageSource(to_uint8(IMAGES[numbers]).transpose(0, 3, 1, 2), np.zeros(40), ["a", "b"], patients)
    with pytest.raises(DataError, match=r"data\.root"):
        site_generator.without_small_classes(experiment("unread"), 0, source, np.arange(40))


def test_an_unconditional_generator_needs_ten_patients_in_all(tmp_path):
    assert build_setup(experiment(site(tmp_path / "ten", a=5, b=5), conditional=False), 0).samples == 10
    with pytest.raises(DataError, match=r"data\.root"):
        build_setup(experiment(site(tmp_path / "nine", a=5, b=4), conditional=False), 0)


def test_a_checkpoint_that_has_trained_on_a_small_class_resumes(tmp_path, monkeypatch):
    settings = experiment(site(tmp_path, a=12, b=5))
    with monkeypatch.context() as patch:
        patch.setattr(site_generator, "MIN_PATIENTS", 1)
        earlier = build_setup(settings, 0)
    for _ in range(5):
        earlier.next_batch()
    resumed = build_setup(settings, 0)
    resumed.restore(earlier.checkpoint(5, ({}, {})))
    assert (earlier.samples, resumed.samples, resumed.drawn) == (17, 12, 20)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("mode", "copying", "members"),
    [("mixture", [], [0, 1]), ("mixture", [1], [0]), ("mixture", [0, 1], []), ("one_shot", [1], [0])],
)
def test_a_generator_that_copies_is_withheld_and_nobody_waits_for_it(tmp_path, monkeypatch, mode, copying, members):
    roots = [site(tmp_path / "north", a=12, b=12), site(tmp_path / "south", 50, a=12, b=12)]
    settings = experiment(roots, {"name": "mixture", "deadline_s": 10})
    if mode == "one_shot":
        classifier = {"name": "mlp", "image_size": 16}
        settings = experiment(roots, ONE_SHOT, model=None, conditional=False, classifier=classifier)
        monkeypatch.setattr("degan.features.one_shot.runner.Distillation.run", lambda self: None)
    monkeypatch.setattr(ends, "build_setup", lambda settings, worker: build_setup(settings.at_site(worker), worker))
    monkeypatch.setattr(site_generator, "SAMPLES", 32)

    def change(worker, runner):
        if worker in copying:
            copy_from(runner.gan(), runner.context.shard.source.take(np.arange(24)))

    # The second time, the workers start again from their folders.
    for _ in range(2):
        runners = ends.live(settings, tmp_path / "run", change=change)
        for worker, runner in runners.items():
            assert runner.bundles.workers == workers_in(tmp_path / "run" / f"w{worker}" / "bundles") == members
            assert (tmp_path / "run" / f"w{worker}" / "checkpoints" / "000002").is_dir()


@pytest.mark.parametrize(
    ("mode", "more", "stops"), [("federated", STUDY, True), ("cellular", {}, True), ("federated", {}, False)]
)
def test_a_site_stops_sending_updates_once_its_generator_copies(tmp_path, monkeypatch, mode, more, stops):
    monkeypatch.setattr(site_generator, "SAMPLES", 32)
    setup = build_setup(experiment(site(tmp_path, a=12, b=12), mode, **more), 0)

    def train(epochs):
        for step in range(6 * epochs):
            setup.next_batch()
            setup.end_step(step, None)

    before = setup.learner.state()[0]
    train(20)
    assert all(np.array_equal(vector, before[name]) for name, vector in setup.learner.state()[0].items())
    copy_from(setup.learner, setup.shard.source.take(np.arange(24)))
    if not stops:
        train(5)
        return
    with pytest.raises(UsageError, match=r"run\.steps"):
        train(5)


def test_a_run_without_dinov2_counts_blurred_copies_and_draws_none(tmp_path):
    settings = experiment(site(tmp_path, a=12, b=12), "local", conditional=False)
    setup = build_setup(replace(settings, run=replace(settings.run, evaluate_samples=16)), 0)
    copy_from(setup.learner, setup.shard.source.take(np.arange(24)))
    values = {metric.name: metric.value for metric in setup.measure(False).test}
    assert values["copies16_training"] == 1 and values["copies16_training_floor"] < 0.1
    assert len(np.unique(setup.fakes())) <= 3
