"""A run resumes with more images, and a new run starts from earlier weights."""

import json
import os
import shutil

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

import degan.settings
from degan import user_code
from degan.assemble import build_setup
from degan.datasets import load
from degan.errors import UsageError
from degan.storage.artifacts.rebuilding import load_settings
from degan.worker import prepare
from degan.worker.__main__ import main
from launch.__main__ import main as launch
from tests.degan.data.test_identity import in_peace
from tests.support.learner_views import tensors_of
from tests.support.pictures import everything, folder_of, labels_of, save

pytestmark = pytest.mark.slow

GAN = {"model": {"name": "mlp", "latent": 4, "hidden": 8, "image_size": 4}}
CLASSIFIER = {"classifier": {"name": "mlp", "image_size": 4}}


def noise(number):
    return np.random.default_rng(number).integers(0, 256, (4, 4), dtype=np.uint8)


class Site:
    """A folder of images, and a worker that trains on it."""

    def __init__(self, folder, capsys):
        self.root, self.run, self.file, self._capsys = folder / "set", folder / "run", folder / "e.yaml", capsys
        self.add(range(20))

    def add(self, numbers):
        for number in numbers:
            save(self.root / "ab"[number % 2] / f"{number}.png", noise(number))

    def settings(self, networks=GAN, data=None, **more):
        block = {"name": "folder", "root": str(self.root), "batch_size": 4, **(data or {})}
        plain = {"name": "e", "device": "cpu", "data": block, "mode": {"name": "local"}, **networks}
        return degan.settings.build(plain | {"run": {"steps": 2, "evaluate_every": 0, "snapshot_every": 0}} | more)

    def train(self, steps=2, *words, **settings):
        self.file.write_text(degan.settings.dump(self.settings(**settings)))
        with in_peace():
            file = [] if "--config" in words else ["--config", str(self.file)]
            given = [*file, "--out", str(self.run), "--set", f"run.steps={steps}", *words]
            code = main(["0", *given, "--resume", "latest"])
        return code, self._capsys.readouterr().err

    def as_unchecked(self):
        """Mark the run as begun before `degan.data.readiness` existed."""
        file = self.run / "w0/samples.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | {"is_checked": False}))

    def parts(self):
        return [set(labels_of(load_settings(self.run).data, part)) for part in ("train", "test")]


@pytest.fixture
def site(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    yield Site(tmp_path, capsys)
    user_code.give({})


def test_earlier_images_keep_their_part(site):
    assert site.train()[0] == 0
    train, test = site.parts()
    site.add(range(20, 100))
    assert not test <= set(labels_of(folder_of(site.root), "test")), "a new run would train on a test image"

    code, log = site.train(4)
    assert code == 0 and "80 images added (72 training, 8 test)" in log
    assert train < site.parts()[0] and test < site.parts()[1] and len(site.parts()[1]) == 10
    position = json.loads((site.run / "w0/checkpoints/000004/manifest.json").read_text())["values"]["data"]
    assert (position["batch"], position["samples"]) == (4, 90)
    code, log = site.train(6)
    assert code == 0 and "has changed" not in log


def test_a_fork_keeps_the_parts_and_follows_grown_data(site):
    site.train()
    # After this growth, only the run's record says which images are test images.
    site.add(range(100, 140))
    site.train(3)
    train, test = site.parts()
    original, site.run = site.run, site.run.with_name("fork")
    assert launch(["fork", str(original), "--out", str(site.run), "--set", "run.steps=4"]) == 0
    site.add(range(20, 100))

    code, log = site.train(4, name=load_settings(site.run).name)
    assert code == 0 and "80 images added (72 training, 8 test)" in log
    assert train < site.parts()[0] and test < site.parts()[1]


def test_renamed_relabelled_and_removed_images(site):
    site.train()
    train, test = map(sorted, site.parts())
    os.rename(site.root / test[0], site.root / "b" / "other.png")
    (site.root / train[0]).unlink()
    code, log = site.train(4)
    assert code == 0 and "1 image removed, 1 image with another label" in log
    assert {"b/other.png", test[1]} <= site.parts()[1]


def test_new_images_change_neither_the_channels_nor_the_range(site):
    save(site.root / "a" / "wide.png", np.full((4, 4), 4095, np.uint16))
    site.train()
    save(site.root / "a" / "wider.png", np.full((4, 4), 60_000, np.uint16))
    save(site.root / "a" / "colour.png", np.zeros((4, 4, 3), np.uint8))
    code, log = site.train(4)
    assert code == 0 and "1 channel" in log and "0 to 4095" in log


@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize("change", ["class", "content", "folder"])
def test_other_data_is_refused_with_the_way_to_keep_the_weights(site, change):
    site.train()
    before = (site.run / "w0" / "samples.json").read_bytes()
    if change == "folder":
        shutil.rmtree(site.root)
        site.add(range(100, 120))
    else:
        save(site.root / ("c/1.png" if change == "class" else "a/0.png"), noise(999))
    code, log = site.train(4)
    assert code == 2 and "init_from" in log and (site.run / "w0" / "samples.json").read_bytes() == before
    assert prepare.main(["--config", str(site.file), "--dry-run", "--run", str(site.run)]) == 2


@pytest.mark.parametrize("has_grown", [False, True])
def test_a_run_without_a_history_keeps_its_samples(site, has_grown):
    """It took the folders for the classes, and masks for images."""
    save(site.root / "a" / "0_mask.png", noise(50))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("degan.data.folder.masks.remove", lambda *words: None)
        site.train()
        before = site.parts()
    (site.run / "w0" / "samples.json").unlink()
    (site.root / "labels.csv").write_text("file,label\n" + "".join(f"{n}.png,{n % 3}\n" for n in range(20)))
    if has_grown:
        os.utime(site.run / "w0" / "data.json", ns=(10**18, 10**18))
        for path in site.root.rglob("*.png"):
            os.utime(path, ns=(10**17, 10**17))
        site.add(range(20, 60))
    for steps in (4, 6):
        assert site.train(steps)[0] == 0
        assert all(old < new if has_grown else old == new for old, new in zip(before, site.parts(), strict=True))


def test_a_custom_dataset_grows(site):
    def tested(count, steps):
        user_code.give({"dataset": lambda root: [(noise(number), number % 2) for number in range(count)]})
        code, log = site.train(steps, data={"name": "own"})
        assert code == 0, log
        return {image.tobytes() for image in everything(load(load_settings(site.run).data, 4, "test"))}

    before = tested(30, 2)
    assert len(before) == 3 and before < tested(90, 4) == tested(90, 6)


@pytest.mark.parametrize("networks", [GAN, CLASSIFIER], ids=["gan", "classifier"])
def test_a_new_run_starts_from_earlier_weights(site, networks):
    site.train(networks=networks)
    file = site.run / "w0/checkpoints/000002/model.safetensors"
    plain = build_setup(site.settings(networks, seed=2), 0)
    for given in (site.run, file.parent, file):
        setup = build_setup(site.settings(networks, seed=2, init_from=str(given), peers=2), 1)
        tensors = tensors_of(setup.learner)
        assert all(torch.equal(tensors[name], tensor) for name, tensor in load_file(file).items())
        assert "model (init_from)" in setup.facts.keys() - plain.facts.keys()


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("name", ["folder", "digits"])
def test_a_fine_tuned_run_outlives_its_source_and_remembers_it(site, tmp_path, name):
    data = {"name": name}
    site.train(data=data)
    earlier, site.run = site.run, tmp_path / "second"
    began = load_file(earlier / "w0/checkpoints/000002/model.safetensors")
    assert site.train(data=data, init_from=str(earlier))[0] == 0
    settings = site.settings(data=data, init_from=str(earlier), peers=2, mode={"name": "gossip"}).of_run(site.run)
    shutil.rmtree(earlier)

    assert site.train(4, data=data)[0] == 0 and load_settings(site.run).init_from == str(earlier)
    # Worker 1 is a newcomer.
    for worker in range(2):
        tensors = tensors_of(build_setup(settings, worker).learner)
        assert all(torch.equal(tensors[key], tensor) for key, tensor in began.items())

    # A run of an earlier release has no copy.
    (site.run / "w0/init_from.safetensors").unlink()
    assert site.train(6, data=data)[0] == 0 and not (site.run / "w0/init_from.safetensors").exists()


def test_with_more_classes_the_head_is_new_and_test_images_stay(site, tmp_path):
    site.train(networks=CLASSIFIER)
    earlier, (_, test) = site.run, site.parts()
    site.add(range(20, 100))
    for number in range(4):
        save(site.root / "c" / f"{number}.png", noise(200 + number))
    site.run = tmp_path / "second"
    code, log = site.train(networks=CLASSIFIER, init_from=str(earlier))
    assert code == 0 and "these start untrained: c" in log and test < site.parts()[1]


def test_weights_that_are_missing_or_of_another_model_are_refused(site, tmp_path):
    site.train()
    for given in (site.run, tmp_path / "nothing", site.root, site.file):
        with pytest.raises(UsageError, match="^init_from: "):
            build_setup(site.settings(CLASSIFIER, init_from=str(given)), 0)


def test_images_that_return_keep_their_part(site, tmp_path):
    site.add(range(20, 60))
    site.train()
    train, test = map(sorted, site.parts())
    gone = train[::6]
    for path in test[1:]:
        (site.root / path).unlink()
    for number, path in enumerate(gone):
        os.rename(site.root / path, tmp_path / f"{number}.png")
    assert site.train(4)[0] == 0
    for number, path in enumerate(gone):
        os.rename(tmp_path / f"{number}.png", site.root / path)
    code, log = site.train(6)
    assert code == 0 and "9 images added (9 training, 0 test)" in log and site.parts() == [set(train), {test[0]}]


def test_initial_weights_of_other_classes_are_matched(site, tmp_path):
    site.train(networks=CLASSIFIER)
    earlier, site.run = site.run, tmp_path / "second"
    code, log = site.train(networks=CLASSIFIER, data={"classes": ["b", "a"]}, init_from=str(earlier))
    assert code == 0 and "classes are matched by name" in log
