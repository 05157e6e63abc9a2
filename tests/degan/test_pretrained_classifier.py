"""The pretrained classifier in whole runs, against torchvision's ResNet-18 and scikit-learn's discriminant."""

import shutil

import numpy as np
import pytest
import torch
from sklearn.discriminant_analysis import LinearDiscriminantAnalysis

import degan
import degan.settings
from degan.cli import export
from degan.datasets import load
from degan.errors import SettingsError, WeightsError
from degan.models import classifiers, pretrained
from degan.models.backbone import Backbone
from degan.models.feature_cache import FeatureCache
from degan.storage.runs.lines import read_object
from tests.support.blocks import tiny_blocks
from tests.support.pictures import make
from tests.support.pretrained import RANDOM, random_resnet

CLASSIFIER = {"name": "pretrained", "features": RANDOM, "image_size": 16}


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache"


def experiment(root, classifier=None, **more):
    data = {"name": "folder", "root": str(root), "classes": list("abcd"), "validation": 0.2, "batch_size": 4}
    data["split"] = {"kind": "classes", "groups": [[0], [1, 2]]}
    return {"name": "cells", "peers": 2, "data": data, "classifier": CLASSIFIER | (classifier or {})} | more


@pytest.fixture
def images(tmp_path):
    """Of three of the four classes."""
    return make(tmp_path / "images", *(f"{'abc'[n % 3]}/{n}.png" for n in range(45)), size=16)


@torch.no_grad()
def features_of(resnet, images):
    maps = resnet.maxpool(resnet.relu(resnet.bn1(resnet.conv1(pretrained.normalise(images)))))
    stages = resnet.layer1, resnet.layer2, resnet.layer3, resnet.layer4
    return torch.cat([(maps := stage(maps)).mean(dim=(2, 3)) for stage in stages], dim=1).double().numpy()


@pytest.mark.slow
@tiny_blocks("degan.training.tasks.summed", 7)
def test_a_run_gives_the_pooled_classifier_and_computes_each_feature_once(images, cache, tmp_path, monkeypatch):
    resnet, seen, forward = random_resnet(cache, below="m"), [], Backbone.forward
    settings = experiment(images, run={"personal": True, "record": True})
    with monkeypatch.context() as counted:
        counted.setattr(Backbone, "forward", lambda self, images: seen.append(len(images)) or forward(self, images))
        run = degan.train(settings, out=tmp_path / "run", processes=False)
    assert sum(seen) == 45
    assert '"sums"' in (run.folder / "w1/sent.jsonl").read_text()
    assert "blend 0.1" in read_object(run.folder / "w1/verdict.json")["personal"]["validation"]

    train = load(degan.settings.build(settings).data, 16, "train")
    samples = train.take(np.arange(len(train)))
    pooled = LinearDiscriminantAnalysis(solver="lsqr", shrinkage=0.1).fit(features_of(resnet, samples), train.labels)
    new = (samples + samples.roll(1, 0)) / 2
    expected = torch.from_numpy(pooled.decision_function(features_of(resnet, new))).log_softmax(dim=1)
    shutil.rmtree(cache / "weights")  # The run folder has all that its model needs.
    for worker in (0, 1):
        found = run.network(worker)(new).detach().double().log_softmax(dim=1)
        torch.testing.assert_close(found[:, :3], expected, rtol=1e-2, atol=1e-2)
        assert found[:, 3].max() < -50, "no site has this class"
    assert export.main([str(run.folder), "--out", str(tmp_path / "model.pt2")]) == 0


@pytest.mark.release
@pytest.mark.learning
def test_fine_tuning_starts_from_the_pooled_classifier_and_trains_the_backbone(images, cache, tmp_path):
    random_resnet(cache, below="m")
    first = degan.train(experiment(images), out=tmp_path / "frozen", processes=False).network()
    more = {"mode": {"name": "federated", "fraction": 1, "local_steps": 1}, "bus": {"keep_result_h": 0}}
    more["run"] = {"steps": 1, "evaluate_every": 0}
    tuned = degan.train(experiment(images, {"fine_tune": True}, **more), out=tmp_path / "tuned", processes=False)
    torch.testing.assert_close(tuned.network().head.weight, first.head.weight, rtol=1e-5, atol=2e-5)
    assert 0 < (tuned.network().backbone.conv1.weight - first.backbone.conv1.weight).abs().max() < 2e-5


@pytest.mark.parametrize(
    ("more", "said"),
    [
        ({"run": {"steps": 5}}, "run.steps: 1"),
        ({"mode": {"name": "gossip"}}, "name: federated"),
        ({"mode": {"name": "federated", "fraction": 0.5}}, "fraction: 1"),
        ({"mode": {"name": "federated", "codec": "float16"}}, "name: federated"),
        ({"init_from": "runs/old"}, "init_from"),
        ({"classifier": {"fine_tune": True}, "mode": {"name": "one_shot"}}, "mode.name"),
    ],
)
def test_settings_that_would_change_the_discriminant_are_refused(more, said):
    with pytest.raises(SettingsError, match=said):
        degan.settings.build(experiment("images", **more))


@pytest.mark.slow
def test_weights_of_another_network_are_refused(cache):
    random_resnet(cache)
    with pytest.raises(WeightsError, match="classifier.features"):
        classifiers.build(degan.settings.build(experiment("images")).classifier, (3, 16, 16), 2)


def test_the_cache_knows_a_batch_by_its_pixels_and_the_weights_and_survives_damage(cache):
    calls, images = [], torch.rand(2, 4)
    first, second = torch.nn.Linear(4, 3).requires_grad_(False), torch.nn.Linear(4, 3).requires_grad_(False)
    for backbone in (first, second):
        backbone.register_forward_hook(lambda *words: calls.append(1))

    def features(images, backbone=first):
        assert torch.equal(FeatureCache().features_of(images, backbone), backbone.forward(images))
        return len(calls)

    assert [features(images), features(images), features(images, second), features(images + 1)] == [1, 1, 2, 3]
    for file in cache.glob("features/*"):
        file.write_bytes(b"damaged")
    assert [features(images), features(images)] == [4, 4]
