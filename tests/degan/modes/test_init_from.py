"""`init_from` in every mode: after two small steps the weights are those of the earlier run, not those of the seed."""

import pytest
from safetensors.torch import load_file

import degan.settings
from degan.assemble import build_setup
from tests.golden.runs import live

pytestmark = pytest.mark.slow

GAN = {"model": {"name": "mlp", "latent": 4, "hidden": 8, "image_size": 8}, "conditional": True}
CLASSIFIER = {"classifier": {"name": "mlp", "hidden": 8, "image_size": 8}, "optimiser": {"lr": 0.0002}}


def trained(run, mode, networks, **more):
    plain = {"name": "init", "peers": 2, "device": "cpu", "data": {"name": "digits", "batch_size": 4}, "mode": mode}
    plain["run"] = {"steps": 2, "evaluate_every": 0, "snapshot_every": 0}
    live(degan.settings.build(plain | networks | more), run)
    return [load_file(run / f"w{worker}/checkpoints/000002/model.safetensors") for worker in range(2)]


def distance(one, other, network=""):
    """The largest difference between the weights of two dense layers."""
    names = [name for name in one if name.startswith(network) and one[name].ndim == 2 and name.endswith("weight")]
    return max(float((one[name] - other[name]).abs().max()) for name in names)


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("mode", "networks"),
    [
        ({"name": "partial_exchange", "parts": 1}, GAN),
        ({"name": "federated", "local_steps": 1, "fraction": 1}, GAN),
        ({"name": "multi_discriminator"}, GAN),
        ({"name": "cellular", "batches": 1}, GAN),
        ({"name": "local"}, CLASSIFIER),
        ({"name": "gossip"}, CLASSIFIER),
        ({"name": "scaffold", "local_steps": 1, "fraction": 1}, CLASSIFIER),
    ],
    ids=lambda value: value.get("name", ""),
)
def test_every_mode_starts_from_the_earlier_weights(mode, networks, tmp_path):
    first, _ = trained(tmp_path / "first", {"name": "local"}, networks)
    for weights in trained(tmp_path / "second", mode, networks, seed=2, init_from=str(tmp_path / "first")):
        assert distance(first, weights) < 0.01


def test_local_tensors_come_from_the_same_worker(tmp_path):
    networks, mode = GAN | {"keep_local": ["discriminator"]}, {"name": "gossip"}
    before = trained(tmp_path / "first", mode, networks, optimiser={"discriminator_lr": 0.1})
    after = trained(tmp_path / "second", mode, networks, init_from=str(tmp_path / "first"))
    assert distance(*before, "discriminator") > 0.1
    assert all(distance(old, new) < 0.01 for old, new in zip(before, after, strict=True))


@pytest.mark.costly
def test_only_a_value_beside_a_recipe_gives_a_second_warm_start(tmp_path):
    plain = {"name": "init", "device": "cpu", "data": {"name": "digits", "batch_size": 4}, "conditional": True}
    plain |= {"model": {"name": "dcgan", "width": 4}, "run": {"steps": 1, "evaluate_every": 0, "snapshot_every": 0}}
    recipe = {"recipe": "drawings"}
    given = {"regularisation": {"reconstruction": 1, "warm_start": 5}}
    earlier = {"init_from": str(tmp_path)}
    live(degan.settings.build(plain | recipe), tmp_path)

    def is_adversarial(blocks):
        setup = build_setup(degan.settings.build(plain | blocks), 0)
        (section,) = setup.learner.sections("simultaneous")
        return "d_loss" in setup.learner.gradients(section, setup.next_batch())[1]

    assert is_adversarial(recipe | earlier) and is_adversarial(given | earlier)
    assert not is_adversarial(recipe) and not is_adversarial(recipe | given | earlier)
