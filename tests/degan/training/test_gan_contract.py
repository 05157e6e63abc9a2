"""Patch discriminators, custom losses, several discriminator steps and paired training, against plain PyTorch."""

import copy
import re
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import degan
import degan.settings
from degan import datasets, user_code
from degan.assemble import program_of
from degan.core.runtime.alone import AloneRunner
from degan.core.runtime.split_step import SplitStep
from degan.core.runtime.training import Training
from degan.data.base import Batch
from degan.errors import SettingsError, UsageError
from degan.parsing import hook_names
from degan.storage.artifacts import learner_state
from degan.training import build
from degan.training.gan import losses
from degan.utils.seeds import spawn_seed

SHAPE, LATENT, SIZE = (1, 4, 4), 3, 6
GUIDE = (Path(degan.HOME) / "docs" / "own-code.md").read_text().partition("\n## Custom GANs\n")[2]
BLOCKS = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
PAIRED = {"model": None, "classifier": {"name": "task", "adversarial": True}}


def generator():
    layers = nn.Linear(LATENT, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 16), nn.Tanh()
    network = nn.Sequential(*layers, nn.Unflatten(1, SHAPE))
    network.register_buffer("path_length", torch.zeros(()))
    return network


def patches(channels=1):
    return nn.Sequential(nn.Conv2d(channels, 4, 3, padding=1), nn.Softplus(), nn.Conv2d(4, 1, 2))


class Scales(nn.Module):
    def __init__(self, end=nn.Identity):
        super().__init__()
        self.fine, self.coarse, self.end = patches(), patches(), end()

    def forward(self, images):
        return [self.fine(images), self.end(self.coarse(F.avg_pool2d(images, 2)))]


class WithFeatures(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = patches()

    def forward(self, images):
        features = self.layers[:2](images)
        return self.layers[2](features), features


class OfPairs(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = patches(3)

    def forward(self, inputs, images):
        return self.layers(torch.cat([inputs, images], dim=1))


def translator():
    return nn.Sequential(nn.Conv2d(2, 4, 3, padding=1), nn.BatchNorm2d(4), nn.ReLU(), nn.Conv2d(4, 1, 1))


def l1(outputs, targets):
    return 10 * F.l1_loss(outputs, targets)


def from_docs(*blocks):
    names = {}
    for block in blocks:
        exec(BLOCKS[block], names)
    return {name: names[name] for name in hook_names.GAN_LOSSES}


def with_features():
    def discriminator_loss(gan):
        return F.softplus(-gan.score_real()[0]).mean() + F.softplus(gan.score_fake()[0]).mean()

    return from_docs(0, 1) | {"discriminator_loss": discriminator_loss, "discriminator": WithFeatures}


@pytest.fixture(autouse=True)
def no_code_afterwards():
    yield
    user_code.give({})


def settings_of(**more):
    plain = {"name": "own", "data": {"name": "digits", "batch_size": SIZE}, "mode": {"name": "local"}}
    return degan.settings.build(plain | {"model": {"name": "own", "latent": LATENT}} | more)


def learner_of(parts=(), **more):
    settings = settings_of(**more)
    paired = {"model": translator, "discriminator": OfPairs, "loss": l1}
    user_code.give((paired if settings.is_paired else {"generator": generator, "discriminator": patches}) | dict(parts))
    return build.build(settings, () if settings.is_paired else SHAPE, 2, 0, torch.device("cpu"))


def batches(is_paired=False, seed=1):
    random = torch.Generator().manual_seed(seed)
    while True:
        images, labels = torch.rand(SIZE, *SHAPE, generator=random), torch.randint(2, (SIZE,), generator=random)
        yield Batch([torch.rand(SIZE, 2, 4, 4, generator=random), images] if is_paired else images, labels)


def train(learner, steps=3, seed=1):
    runner, data = AloneRunner(program_of(learner.settings), 0, learner), batches(learner.settings.is_paired, seed)
    for step in range(steps):
        runner.step(step + 1, lambda: next(data), False)
    return learner


def assert_same(one, other):
    torch.testing.assert_close(one, other, rtol=0, atol=0)


def plain_loop(learner, d_loss, g_loss, critic_steps=1):
    """Three alternating steps of Adam on copies of the learner's initial networks; returns their states."""
    made, critic = networks = copy.deepcopy(list(learner.trained_modules.values()))
    of_made, of_critic = (torch.optim.Adam(one.parameters(), 2e-4, (0.5, 0.999)) for one in networks)
    latents, mixing = (torch.Generator().manual_seed(spawn_seed(1, name, 0)) for name in ("latents", "mixing"))
    is_paired = learner.settings.is_paired
    data = batches(is_paired)
    for _ in range(3):
        for _ in range(critic_steps):
            samples = next(data).samples
            inputs, real = samples if is_paired else (torch.randn(SIZE, LATENT, generator=latents), samples)
            fake = made(inputs)
            score = (lambda images, inputs=inputs: critic(inputs, images)) if is_paired else critic
            of_critic.zero_grad()
            d_loss(score, real, fake.detach(), mixing).backward()
            of_critic.step()
        of_made.zero_grad()
        g_loss(score, real, fake).backward()
        of_made.step()
    return [one.state_dict() for one in networks]


def trained_states(learner):
    return [one.state_dict() for one in train(learner).trained_modules.values()]


def slopes(score, samples):
    samples = samples.detach().requires_grad_()
    return torch.autograd.grad(score(samples).flatten(1).mean(1).sum(), samples, create_graph=True)[0].flatten(1)


def wgan_gp(score, real, fake, random):
    on_real, on_fake = score(real), score(fake)
    loss = on_fake.mean() - on_real.mean()
    between = torch.lerp(fake, real, torch.rand(SIZE, 1, 1, 1, generator=random))
    return loss + 10 * (slopes(score, between).norm(dim=1) - 1).square().mean()


def logistic(score, real, fake, random):
    return F.softplus(-score(real)).mean() + F.softplus(score(fake)).mean()


ALTERNATING = {"name": "local", "updates": "alternating"}


@pytest.mark.slow
def test_wgan_gp_with_five_critic_steps_on_patches_is_the_plain_loop():
    learner = learner_of(loss="wasserstein_gp", mode=ALTERNATING, discriminator_steps=5)
    expected = plain_loop(learner, wgan_gp, lambda score, real, fake: -score(fake).mean(), critic_steps=5)
    assert_same(trained_states(learner), expected)
    counters = learner.all_counters()
    assert (counters["generator"], counters["discriminator"], counters["applied"]) == (3, 15, 3)


@pytest.mark.parametrize("own", ["immediate", "delayed", "lookahead"])
def test_a_local_critic_takes_the_steps_of_the_plain_loop_in_an_exchange_of_gradients(own):
    mode = {"name": "partial_exchange", "exchange": "gradients", "own": own, "updates": "alternating"}
    learner = learner_of(loss="wasserstein_gp", mode=mode, discriminator_steps=5, keep_local=["discriminator"])
    expected = plain_loop(learner, wgan_gp, lambda score, real, fake: -score(fake).mean(), critic_steps=5)
    training, data = Training(learner.settings, learner, print), batches()
    for _ in range(3):
        training.begin(lambda: next(data))
        training.apply(training.gradient())
    assert_same([one.state_dict() for one in learner.trained_modules.values()], expected)


@pytest.mark.slow
def test_the_relativistic_loss_of_the_docs_is_the_plain_loop():
    def d_loss(score, real, fake, random):
        samples = [real.requires_grad_(), fake.requires_grad_()]
        on_real, on_fake = score(real), score(fake)
        loss = F.softplus(on_fake - on_real).mean()
        r1, r2 = (
            torch.autograd.grad(logits.sum(), one, create_graph=True)[0].square().flatten(1).sum(1).mean()
            for logits, one in zip((on_real, on_fake), samples, strict=True)
        )
        return loss + 0.05 * (r1 + r2)

    learner = learner_of(from_docs(0), loss="own", mode=ALTERNATING)
    expected = plain_loop(learner, d_loss, lambda score, real, fake: F.softplus(score(real) - score(fake)).mean())
    assert_same(trained_states(learner), expected)


@pytest.mark.slow
@pytest.mark.parametrize("critic_steps", [1, 2])
def test_pix2pix_is_the_plain_loop(critic_steps):
    def g_loss(score, real, fake):
        distance = l1(fake, real)
        return F.softplus(-score(fake)).mean() + distance

    learner = learner_of(**PAIRED, mode=ALTERNATING, discriminator_steps=critic_steps)
    expected = plain_loop(learner, logistic, g_loss, critic_steps)
    assert_same(trained_states(learner), expected)


def wgan_gp_of(gan):
    on_real, on_fake = gan.score_real(), gan.score_fake()
    loss = on_fake.mean() - on_real.mean()
    between = torch.lerp(gan.fake, gan.real, torch.rand(SIZE, 1, 1, 1, generator=gan.random))
    return loss + 10 * (slopes(gan.score_real, between).norm(dim=1) - 1).square().mean()


RESTATED = {
    "discriminator_loss": wgan_gp_of,
    "generator_loss": lambda gan: -gan.score_fake().mean(),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "more",
    [
        {},
        {"conditional": True, "regularisation": {"r1_gamma": 2, "augment": ["color"], "spectral_norm": True}},
        {"mode": ALTERNATING, "optimiser": {"accumulate": 2, "clip": 0.1}, "discriminator_steps": 2},
        PAIRED,
    ],
)
def test_a_custom_loss_that_restates_a_built_in_one_gives_its_weights(more):
    expected = train(learner_of(loss="wasserstein_gp", **more), 2).model_tensors()
    assert_same(train(learner_of(RESTATED, loss="own", **more), 2).model_tensors(), expected)


def test_the_parts_of_a_split_step_give_the_gradients_of_a_whole_one():
    whole, apart = (learner_of(from_docs(0), loss="own") for _ in range(2))
    batch = next(batches())
    expected = torch.from_numpy(whole.gradients((0, whole.size), batch)[0])

    split = apart.extend(SplitStep)
    (fake,) = split.make_fakes(1, SIZE)
    split.discriminator_gradient(batch, fake.detach().numpy())
    split.generator_gradient([fake], [split.feedback(fake.detach().numpy())[0]])
    torch.testing.assert_close(torch.cat([apart.generator.gradient, apart.discriminator.gradient]), expected)


# By loss, the discriminator's term for its outputs on reals and on fakes, and the generator's.
TERMS = {
    "non_saturating": (lambda x: F.softplus(-x), F.softplus, lambda x: F.softplus(-x)),
    "hinge": (lambda x: F.relu(1 - x), lambda x: F.relu(1 + x), torch.neg),
    "own": (torch.sin, torch.cos, torch.tanh),
}


@pytest.mark.parametrize("loss", TERMS)
@pytest.mark.parametrize("fake_labels", [[1, 0, 0, 1, 1, 1], [0, 0, 1, 0, 1, 1]], ids=["others", "those of the reals"])
def test_reals_and_another_workers_fakes_are_each_scored_with_their_own_classes(loss, fake_labels):
    on_real, on_fake, for_generator = TERMS[loss]
    own = {
        "discriminator_loss": lambda gan: on_real(gan.score_real()).mean() + on_fake(gan.score_fake()).mean(),
        "generator_loss": lambda gan: for_generator(gan.score_fake(gan.fake.clone())).mean(),
    }
    learner = learner_of(own if loss == "own" else {}, loss=loss, conditional=True)
    # The classes have no effect on a new discriminator.
    learner.discriminator.values.data.normal_(std=0.3)
    critic, split = copy.deepcopy(learner.discriminator.module), learner.extend(SplitStep)
    real = Batch(next(batches()).samples, torch.tensor([0, 0, 1, 0, 1, 1]))
    fake, labels = next(batches(seed=2)).samples.requires_grad_(), torch.tensor(fake_labels)

    _, found = split.discriminator_gradient(real, fake.detach().numpy(), labels.numpy())
    expected = on_real(critic(real.samples, real.labels)).mean() + on_fake(critic(fake, labels)).mean()
    assert found == pytest.approx(expected.item(), rel=1e-5)

    feedback, _ = split.feedback(fake.detach().numpy(), labels.numpy())
    (expected,) = torch.autograd.grad(for_generator(critic(fake, labels)).mean(), fake)
    torch.testing.assert_close(torch.from_numpy(feedback), expected)


def test_each_scale_has_the_same_weight_in_losses_and_penalties():
    scales = [torch.full((2, 1, 3, 3), 4.0), torch.zeros(2, 1)]
    assert losses.generator_loss("hinge", scales) == -2
    assert losses.discriminator_loss("hinge", scales, scales) == 0.5 + 3
    # The mean logit is (mean(x) + 2 x[0]) / 2, with the slopes 9/8, 1/8, 1/8, 1/8.
    penalty = losses.r1_penalty(lambda x: [x, 2 * x[:, 0, 0, 0]], torch.zeros(3, 1, 2, 2))
    assert penalty == 84 / 64


@pytest.mark.parametrize("discriminator", [patches, Scales])
def test_the_class_reaches_every_patch(discriminator):
    learner = train(learner_of({"discriminator": discriminator}, conditional=True, regularisation={"r1_gamma": 1}))
    images = next(batches()).samples
    one, other = (learner.discriminator(images, torch.full((SIZE,), label)) for label in (0, 1))
    assert all((first != second).all() for first, second in zip(one, other, strict=True))


def test_a_loss_with_state_and_a_lazy_term_resumes_bitwise():
    def new():
        return learner_of(with_features(), loss="own", discriminator_steps=2)

    first = train(new())
    saved = copy.deepcopy(
        (first.model_tensors(), learner_state.optimiser_tensors(first), learner_state.counters(first))
    )
    expected = train(first, seed=2).model_tensors()
    assert expected["generator.path_length"] > saved[0]["generator.path_length"] > 0

    resumed = new()
    learner_state.load(resumed, *saved)
    assert_same(train(resumed, seed=2).model_tensors(), expected)


@pytest.mark.parametrize("is_own", [False, True])
def test_only_a_built_in_loss_bypasses_a_sigmoid(is_own):
    def discriminator():
        return nn.Sequential(nn.Conv2d(1, 1, 2), nn.Sigmoid())

    for more in ({}, PAIRED):
        parts = {"discriminator": discriminator} | (RESTATED if is_own else {})
        learner = train(learner_of(parts, loss="own" if is_own else "hinge", **more), 1)
        outputs = learner.discriminator(100 * torch.randn(SIZE, *SHAPE))
        assert bool(((outputs >= 0) & (outputs <= 1)).all()) is is_own


def losing(generator_loss):
    return RESTATED | {"generator_loss": generator_loss}


MD_GAN = {"mode": {"name": "multi_discriminator"}}
TWICE = {"discriminator_steps": 2}


@pytest.mark.parametrize(
    ("parts", "more", "named"),
    [
        ({"discriminator": WithFeatures}, {}, "generator_loss"),
        ({"discriminator": lambda: Scales(nn.Sigmoid)}, {}, "sigmoid"),
        ({"discriminator": lambda: nn.Sequential(patches(), nn.Flatten(0))}, {}, "expected 2"),
        ({}, {"loss": "own"}, "generator_loss"),
        (losing(lambda gan: gan.score_fake()), {"loss": "own"}, "not a scalar"),
        (losing(lambda gan: gan.score_real().mean()), {"loss": "own"}, "no gradient"),
        (losing(lambda gan: 1 / 0), {"loss": "own"}, "generator_loss fails: ZeroDivisionError"),
        (RESTATED, {"loss": "own", "mode": {"name": "cellular"}}, "loss: cellular"),
        ({}, TWICE | MD_GAN, "mode.discriminator_steps"),
        ({}, TWICE | {"mode": {"name": "cellular"}}, "discriminator_steps"),
        ({}, TWICE | {"mode": {"name": "partial_exchange", "exchange": "gradients"}}, "discriminator_steps"),
        ({}, TWICE | {"model": None, "classifier": {"name": "mlp"}}, "discriminator_steps"),
        ({}, PAIRED | MD_GAN, "mode.name"),
        ({}, PAIRED | {"conditional": True}, "conditional"),
        ({}, PAIRED | {"optimiser": {"lr": 0.1}}, "generator_lr"),
        ({}, PAIRED | {"regularisation": {"augment": ["color"]}}, "augment"),
        ({"loss": lambda model, batch: 0}, PAIRED, r"loss\(outputs, targets\)"),
        ({"optimiser": torch.optim.SGD}, PAIRED, "optimisers"),
        ({"model": lambda: nn.Conv2d(2, 3, 1)}, PAIRED, "same shape"),
    ],
)
def test_what_cannot_work_is_refused(parts, more, named):
    with pytest.raises(UsageError, match=named):
        train(learner_of(parts, **more), 1)


def test_a_loss_cannot_reach_the_generator_of_another_worker():
    learner = learner_of(with_features(), loss="own", **MD_GAN)
    with pytest.raises(UsageError, match="gan.inputs"):
        learner.gradients((0, learner.size), next(batches()))


@pytest.mark.parametrize("step", [Training.gradient, lambda training: training.train(lambda gradient, *_: gradient)])
def test_an_algorithm_of_single_gradients_refuses_several_discriminator_steps(step):
    learner = learner_of(**TWICE)
    training = Training(learner.settings, learner, print)
    training.begin(batches().__next__)
    with pytest.raises(SettingsError, match="discriminator_steps"):
        step(training)


@pytest.mark.parametrize(
    ("functions", "loss", "is_paired"),
    [
        ("generator() discriminator() generator_loss(gan) discriminator_loss(gan)", "own", False),
        ("model() discriminator() loss(outputs,targets)", "non_saturating", True),
        ("model() discriminator() loss(outputs,targets) generator_loss(gan) discriminator_loss(gan)", "own", True),
    ],
)
def test_a_file_selects_its_settings(tmp_path, functions, loss, is_paired):
    file = tmp_path / "mine.py"
    file.write_text("".join(f"def {one}: pass\n" for one in functions.split()))
    settings = degan.settings.load("smoke", code=str(file))
    user_code.use(str(file))
    assert (settings.loss, settings.is_paired) == (loss, is_paired)
    assert (user_code.optional_part("generator_loss") is not None) is (loss == "own")


def test_one_loss_alone_is_refused():
    with pytest.raises(UsageError, match="discriminator_loss"):
        degan.train("smoke", generator_loss=RESTATED["generator_loss"])


def test_pairs_for_a_generator_of_latents_are_pointed_to_paired_training():
    user_code.give(
        {"generator": generator, "discriminator": patches, "dataset": lambda: list(zip(*pairs(), strict=True))}
    )
    with pytest.raises(UsageError, match="name your generator model"):
        datasets.dataset(settings_of(data={"name": "own"}).data)


def test_paired_workers_agree_on_the_settings_of_a_gan():
    agreed = degan.settings.agreed(settings_of(**PAIRED))
    assert {"classifier.adversarial", "loss", "optimiser.generator_lr", "regularisation.r1_gamma"} <= agreed.keys()


def run_of(out, mode, steps, resume=False, **parts):
    every = {"evaluate_every": 2 if "model" in parts else 0, "snapshot_every": 0, "checkpoint_every": 2}
    settings = {"peers": 2, "mode": mode, "data": {"batch_size": SIZE}, "run": {"steps": steps, **every}}
    settings |= {} if mode == MD_GAN["mode"] else TWICE
    return degan.train(settings, **parts, out=out, resume=resume, processes=False)


def pairs():
    inputs = torch.rand(60, 2, 4, 4)
    return inputs, inputs[:, :1] - inputs[:, 1:]


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    "mode",
    [
        {"name": "partial_exchange", "updates": "alternating"},
        {"name": "federated", "fraction": 1, "local_steps": 2, "optimiser_state": "average"},
    ],
    ids=lambda mode: mode["name"],
)
def test_paired_workers_resume_and_their_generator_is_evaluated_exported_and_applied(tmp_path, mode):
    from degan.cli import export

    parts = {"model": translator, "discriminator": OfPairs, "loss": l1, "data": pairs, **RESTATED}
    whole = run_of(tmp_path / "whole", mode, 4, **parts).network()
    run_of(tmp_path / "run", mode, 2, **parts)
    run = run_of(tmp_path / "run", mode, 4, resume=True, **parts)
    if mode["name"] != "partial_exchange":  # It ends each run with a full average.
        assert_same(run.network().state_dict(), whole.state_dict())
    assert {line["step"] for line in run.metrics() if line["metric"] == "loss"} == {0, 2, 4}

    inputs = torch.rand(5, 2, 4, 4)
    expected = run.network()(inputs).detach()
    torch.testing.assert_close(torch.as_tensor(run.predict({"input": inputs.numpy()}).outputs["outputs"]), expected)
    assert export.main([str(run.folder), "--out", str(tmp_path / "model.safetensors")]) == 0
    assert_same(degan.load(tmp_path / "model.safetensors", model=translator)(inputs), expected)


@pytest.mark.costly
def test_a_paired_run_with_local_discriminators_has_a_lone_and_a_personal_model(tmp_path):
    run = {"steps": 2, "baseline": True, "personal": True}
    settings = {
        "peers": 2,
        "keep_local": ["discriminator"],
        "data": {"batch_size": SIZE, "validation": 0.2},
        "run": run,
    }
    parts = {"model": translator, "discriminator": OfPairs, "loss": l1, "data": pairs}
    run = degan.train(settings | TWICE, **parts, out=tmp_path, processes=False)
    joint, alone, personal = (run.network(0, model=name)[0].weight for name in ("joint", "alone", "personal"))
    assert not torch.equal(joint, alone) and personal.shape == joint.shape


@pytest.mark.slow
@pytest.mark.parametrize("parts", [{"discriminator": Scales}, {"discriminator": patches, **from_docs(0)}])
def test_md_gan_trains_and_its_generator_loads_without_the_losses(tmp_path, parts):
    run = run_of(tmp_path, MD_GAN["mode"], 3, generator=generator, data=torch.rand(60, *SHAPE), **parts)
    loaded = degan.load(tmp_path, generator=generator, discriminator=parts["discriminator"])
    assert_same(loaded.state_dict(), run.network().state_dict())
