"""`model.two_stages`: what each stage trains on, when it trains, and whole runs in each kind of mode."""

import contextlib
import shutil

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file

import degan
import degan.settings
from degan.data.base import Batch
from degan.errors import SettingsError
from degan.settings import dotted, recipes
from degan.settings.schema.models import Optimiser
from degan.trained import export_formats
from degan.training import build
from degan.training.learner.accumulation import Batches
from degan.training.optim import schedule
from tests.golden.runs import live
from tests.support.pictures import make
from tests.support.pretrained import RANDOM, random_resnet
from tests.support.tiers import release_except

MODEL = {"name": "projected", "features": RANDOM, "latent": 4, "width": 2, "min_width": 2, "head_width": 2}
MODEL |= {"noise": True, "fine_head": True, "two_stages": True}
BLOCKS = {"name": "s", "data": {"name": "digits"}, "loss": "hinge", "optimiser": {"betas": [0, 0.99]}}


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    folder = tmp_path_factory.mktemp("weights")
    random_resnet(folder)
    return folder


@pytest.fixture(autouse=True)
def cache(weights, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(weights))


@pytest.fixture(autouse=True)
def small_grids(monkeypatch):
    """Snapshots of 64 large images would take most of a run's time."""
    monkeypatch.setattr("degan.core.job.sample_grids.GRID_COLUMNS", 2)


def pair_of(size=128, channels=3, **more):
    settings = degan.settings.build(BLOCKS | {"model": MODEL | {"image_size": size}} | more)
    return build.build(settings, (channels, size, size), 3, 0, torch.device("cpu"))


def with_detail(generator):
    torch.nn.init.normal_(generator.upsampler.last_weight, generator=torch.Generator().manual_seed(0))
    return generator


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "channels", "more"),
    [
        (128, 3, {"conditional": True}),
        (256, 1, {"regularisation": {"augment": ["translation"], "r1_gamma": 1}}),
        (512, 3, {}),
    ],
)
def test_each_stage_trains_all_of_its_weights_and_no_others(size, channels, more):
    pair = pair_of(size, channels, **more)
    generator = with_detail(pair.modules["generator"])
    images = torch.rand(2, channels, size, size, generator=torch.Generator().manual_seed(1))
    # A run that is resumed with more steps can return to the first stage.
    for progress, is_second in ((0.59, False), (0.6, True), (0.25, False)):
        pair.set_progress(progress)
        restore = pair.stash_state()
        pair.set_progress(float(not is_second))
        restore()
        pair.gradients((0, pair.size), Batch(images, torch.tensor([2, 0])))
        for name, weight in generator.named_parameters():
            assert bool(weight.grad.any()) == (name.startswith("upsampler.") == is_second), name
        trained = [name for name, weight in pair.modules["discriminator"].named_parameters() if weight.grad.any()]
        assert {name.startswith("of_crops.") for name in trained} == {is_second}


@pytest.mark.slow
@pytest.mark.parametrize(("size", "side"), [(128, 64), (256, 64), (512, 128)])
def test_a_trained_crop_is_the_same_place_of_the_sample_and_of_the_real_image(size, side):
    pair = pair_of(size, conditional=True)
    generator = with_detail(pair.modules["generator"])
    for name, weight in generator.upsampler.named_parameters():
        if "noise" in name:
            torch.nn.init.zeros_(weight)
    latents, labels = pair.draw(3), torch.tensor([2, 0, 1])
    whole = generator.eval()(latents, labels)
    generator.train()

    pair.set_progress(0.6)
    first, second = (pair._generate(whole, latents, labels) for _ in range(2))
    # The border of a crop lacks its surroundings.
    centre = (..., *[slice(side // 2 - 4, side // 2 + 4)] * 2)
    torch.testing.assert_close(first.fake[centre], first.real[centre], atol=1e-4, rtol=0)
    assert first.real.shape == (3, 3, side, side) and not torch.equal(first.real, second.real)


def test_both_networks_of_an_accumulated_step_see_the_same_crops(monkeypatch):
    pair = pair_of()
    pair.set_progress(0.6)
    generate, seen = pair._generate, []
    monkeypatch.setattr(pair, "_generate", lambda *inputs: seen.append(generate(*inputs)) or seen[-1])
    pieces = [Batch(torch.rand(1, 3, 128, 128), torch.zeros(1).long()) for _ in range(2)]
    for section in pair.sections("alternating"):
        pair.gradients(section, Batches.of(pieces, False))
    torch.testing.assert_close(seen[2:], seen[:2])


def test_the_layout_loss_is_the_drift_from_the_first_stage():
    pair = pair_of(channels=1)
    generator = pair.modules["generator"]
    torch.nn.init.zeros_(generator.last.weight)
    torch.nn.init.constant_(generator.upsampler.last_bias, -0.5)
    pair.set_progress(0.6)
    _, losses = pair.gradients((0, pair.size), Batch(torch.zeros(2, 1, 128, 128), torch.zeros(2).long()))
    assert losses["r_loss"] == pytest.approx(4 * 0.2 * 0.5)


@pytest.mark.slow
def test_a_latent_determines_its_image_and_an_untrained_upsampler_only_enlarges():
    one, other = (pair_of(seed=seed).modules["generator"].eval() for seed in (1, 2))
    latents = torch.randn(9, 4)
    torch.testing.assert_close(one(latents), F.interpolate(one(latents, upsamples=False), 128, mode="bilinear"))

    other.load_state_dict(with_detail(one).state_dict())
    torch.testing.assert_close(other(latents[1:]), one(latents)[1:])
    torch.nn.init.constant_(one.upsampler.last_bias, 100)
    assert (one(latents) == 1).all()


@pytest.mark.slow
@pytest.mark.parametrize("suffix", release_except([".safetensors", ".pt2", ".onnx"], ".safetensors"))
def test_an_export_has_both_stages(tmp_path, suffix):
    generator = with_detail(pair_of(conditional=True).modules["generator"]).eval()
    inputs = {"latents": torch.randn(2, 4), "labels": torch.tensor([2, 0])}
    assert export_formats.write(generator, inputs, tmp_path / f"model{suffix}", {}) < 1e-5


@pytest.mark.parametrize(("side", "error", "is_written"), [(128, 5e-5, True), (128, 4e-3, False), (64, 5e-5, False)])
def test_an_export_of_large_images_may_round_more(tmp_path, monkeypatch, side, error, is_written):
    def write_and_run(network, inputs, file, *more):
        file.touch()
        return network, inputs["images"] + error

    monkeypatch.setattr(export_formats, "_write_and_run", write_and_run)
    with contextlib.suppress(degan.UsageError):
        export_formats.write(torch.nn.Identity(), {"images": torch.zeros(2, 1, side, side)}, tmp_path / "a.onnx", {})
    assert (tmp_path / "a.onnx").exists() == is_written


def test_the_schedule_decays_in_each_stage_and_restarts_gently():
    shares = [schedule.decay(Optimiser(schedule="two_stages"), done) for done in (0, 0.48, 0.54, 0.6, 0.7, 0.9)]
    assert shares == pytest.approx([1, 1, 0.5, 0.1, 1, 0.5])


@pytest.mark.parametrize(
    "more", [{"size": 64}, {"mode": {"name": "multi_discriminator"}}, {"mode": {"name": "cellular"}}]
)
def test_small_images_and_modes_that_send_whole_images_are_refused(more):
    with pytest.raises(SettingsError, match="model.two_stages"):
        pair_of(**more)


PARTITIONED = recipes.EXCHANGES["gradient_parts"] | recipes.ALTERNATING | {"mode.lookahead_scale": 0.71}
PARTITIONED |= recipes.SEVERAL_WORKERS["photos"]
RUNS = {
    "partitioned": {"mode.name": "partial_exchange", "conditional": True} | PARTITIONED,
    # Each site misses rounds, so its own count of batches would give the wrong stage.
    "federated": {"mode.name": "federated", "mode.local_steps": 1, "mode.fraction": 0.5},
    "gossip": {"mode.name": "gossip"},
    "soap": {"mode.name": "partial_exchange", "mode.parts": 1, "mode.slack": 0, "optimiser.algorithm": "soap"},
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["partitioned", "federated", "soap", pytest.param("gossip", marks=pytest.mark.release)]
)
def test_workers_change_the_stage_together_also_across_a_resume(tmp_path, name):
    root = make(tmp_path / "images", *(f"{'ab'[n % 2]}/{n}.png" for n in range(12)), size=128)
    blocks = dotted.with_values(BLOCKS, {"optimiser.refresh_every": 3}) | {
        "peers": 2,
        "data": {"name": "folder", "root": str(root), "batch_size": 2},
        "model": MODEL | {"image_size": 128},
        "regularisation": {"reconstruction": 1, "warm_start": 100},
        "run": {"steps": 10, "evaluate_every": 0, "snapshot_every": 2, "checkpoint_every": 2, "keep_checkpoints": 4},
    }
    settings = degan.settings.build(dotted.with_values(blocks, RUNS[name]))
    run = tmp_path / "run"
    live(settings, run)

    def saved(step):
        return load_file(run / f"w0/checkpoints/{step:06}/model.safetensors")

    fourth, sixth, eighth, last = map(saved, (4, 6, 8, 10))
    assert not sixth["generator.upsampler.last_weight"].any() and last["generator.upsampler.last_weight"].any()
    moved = [
        (a["generator.last.weight"] - b["generator.last.weight"]).norm() for a, b in ((fourth, sixth), (eighth, last))
    ]
    assert moved[1] < 0.01 * moved[0]
    bias = "discriminator.of_crops.heads.0.layers.0.bias"
    assert not torch.equal(sixth[bias], last[bias]), "the warm start does not hold up the second stage"

    for checkpoint in run.glob("w*/checkpoints/000010"):
        shutil.rmtree(checkpoint)
    live(settings, run, resumes=True)
    assert [key for key, tensor in saved(10).items() if not np.array_equal(tensor, last[key])] == []
    assert degan.load(run)(torch.randn(2, 4)).shape[2:] == (128, 128)

    if name == "partitioned":
        # Worker 0 has saved in the first stage, and joins in the second.
        for checkpoint in [*run.glob("w*/checkpoints/000010"), *run.glob("w0/checkpoints/00000[68]")]:
            shutil.rmtree(checkpoint)
        live(settings, run, resumes=True)
        ours, theirs = saved(10), load_file(run / "w1/checkpoints/000010/model.safetensors")
        assert torch.equal(ours["generator.upsampler.last_weight"], theirs["generator.upsampler.last_weight"])
        assert (ours["generator.last.weight"] - eighth["generator.last.weight"]).norm() < 0.01 * moved[0]

        # An extension trains the first stage again, and keeps the earlier final model.
        longer = {"run.steps": 16, "run.keep_checkpoints": 2}
        live(degan.settings.build(dotted.with_values(blocks, RUNS[name] | longer)), run, resumes=True)
        ours, other = saved(16), load_file(run / "w1/checkpoints/000016/model.safetensors")
        assert torch.equal(ours["generator.last.weight"], other["generator.last.weight"])
        assert (ours["generator.last.weight"] - theirs["generator.last.weight"]).norm() > 0.1 * moved[0]
        assert sorted(path.name for path in run.glob("w1/checkpoints/*")) == ["000010", "000014", "000016"]
