"""SOAP against pytorch-optimizer's, and its state."""

import math

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import degan.settings
from degan.errors import SettingsError
from degan.settings.schema.models import Optimiser
from degan.training.device.layout import Layout
from degan.training.optim.optimisers import Soap, optimiser_of
from degan.training.optim.preconditioner import COVARIANCE_DECAY, MAX_SIDE
from launch.__main__ import main
from tests.golden import cases, runs
from tests.support.devices import counted, on_device
from tests.support.experiments import SMOKE_FLGAN

SHAPES = [(5,), (4, 3, 2, 3), (3, 1, 1), (2, MAX_SIDE + 1), (1, 4, 3, 3), ()]
SIZE = sum(map(math.prod, SHAPES))
RATE = 0.01
REFRESH_EVERY = 10


def gradients(count, shape, seed=0):
    """Correlated along each axis, so that the eigenvectors are distinct, and not the weights' own axes."""
    random = torch.Generator().manual_seed(seed)
    values = torch.randn(count, *shape, generator=random)
    for side in shape:
        basis = torch.linalg.qr(torch.randn(side, side, generator=random)).Q
        values = values.movedim(1, -1) * torch.linspace(1, 4, side) @ basis
    return values.flatten(1)


def soap(shapes=SHAPES, betas=(0.5, 0.99), weight_decay=0.0, device="cpu", delay=0):
    values = nn.Parameter(torch.ones(sum(map(math.prod, shapes)), device=device))
    return values, Soap(values, shapes, RATE, betas, weight_decay, delay)


def train(values, optimiser, given):
    for gradient in given:
        values.grad = gradient.clone().view_as(values)
        optimiser.step()


@pytest.mark.costly(in_ci=4)
@pytest.mark.parametrize("beta1", [0.0, 0.9])
@pytest.mark.parametrize(
    ("shape", "merged"), [((5, 3), (5, 3)), ((4, 3, 2, 3), (4, 3, 6)), ((3, MAX_SIDE + 1, 2), (3, MAX_SIDE + 1, 2))]
)
def test_steps_equal_those_of_the_library_on_the_same_schedule(shape, merged, beta1):
    library = pytest.importorskip("pytorch_optimizer")
    mine, optimiser = soap([shape], (beta1, 0.99))
    theirs = nn.Parameter(torch.ones(merged))
    reference = library.SOAP(
        [theirs], RATE, (beta1, 0.99), 1 - 1e-7, 0.0, precondition_frequency=1000, max_precondition_dim=MAX_SIDE
    )
    # Its first step only creates the state.
    train(theirs, reference, torch.zeros(1, *merged))
    state = reference.state[theirs]

    for period, given in enumerate(gradients(3 * REFRESH_EVERY, merged).split(REFRESH_EVERY)):
        train(mine, optimiser, given)
        train(theirs, reference, given)
        torch.testing.assert_close(mine.data, theirs.data.flatten(), atol=1e-5, rtol=0)

        state["Q"] = reference.get_orthogonal_matrix(state["GG"])
        rotated = [axis for axis, side in enumerate(merged) if side <= MAX_SIDE]
        for axis in rotated:
            state["GG"][axis] *= COVARIANCE_DECAY
        if period == 0:
            state["exp_avg_sq"] = optimiser.read("exp_avg_sq").view(merged).flip(rotated)


def test_the_first_basis_keeps_the_length_of_a_step():
    """With Adam's own second moment, the dominant direction would leap and the others would stall."""
    values, optimiser = soap([(8, 8)], (0.0, 0.99))
    given = gradients(REFRESH_EVERY + 1, (8, 8)) + 30
    train(values, optimiser, given[:-1])
    before = values.data.clone()
    train(values, optimiser, given[-1:])
    along_the_mean = float((before - values.data).sum()) / 8
    assert along_the_mean == pytest.approx(RATE, rel=0.3)


def test_each_tensor_moves_as_it_would_alone():
    given = gradients(25, [SIZE])
    together, optimiser = soap()
    train(together, optimiser, given)
    sizes = list(map(math.prod, SHAPES))
    for shape, own, expected in zip(SHAPES, given.split(sizes, 1), together.split(sizes), strict=True):
        alone, optimiser = soap([shape])
        train(alone, optimiser, own)
        torch.testing.assert_close(alone, expected, atol=1e-4, rtol=0)


@pytest.mark.parametrize("delay", [1, 4, REFRESH_EVERY - 1])
def test_a_late_refresh_has_the_eigenvectors_of_its_copy(delay):
    (prompt, first), (late, second) = soap([(5, 3)]), soap([(5, 3)], delay=delay)
    bases = [], []
    for gradient in gradients(3 * REFRESH_EVERY, (5, 3)):
        for values, optimiser, seen in (prompt, first, bases[0]), (late, second, bases[1]):
            train(values, optimiser, [gradient])
            seen.append(optimiser.read("preconditioners")[25:50].abs())
    torch.testing.assert_close(bases[1][delay:], bases[0][:-delay], atol=1e-4, rtol=0)
    # No gradient is missing from the covariances.
    torch.testing.assert_close(*(one.read("preconditioners")[:25] for one in (first, second)), atol=1e-2, rtol=1e-4)


@pytest.mark.parametrize("delay", [0, 4])
@pytest.mark.parametrize("stop", [3, REFRESH_EVERY, 13, 17, 22])
def test_a_loaded_state_continues_bitwise_and_a_trial_step_leaves_it_alone(stop, delay):
    given = gradients(28, [SIZE])
    (values, optimiser), (resumed, second) = soap(delay=delay), soap(delay=delay)
    # As a joiner, it has a history of its own, and is in the middle of a refresh.
    train(resumed, second, gradients(2 * REFRESH_EVERY + 1, [SIZE], seed=1))
    train(values, optimiser, given[:stop])
    for name in optimiser.sizes:
        second.write(name, optimiser.read(name))
    second.steps = optimiser.steps

    resumed.data.copy_(values)
    resumed.grad = given[stop].clone()
    second.trial_step()
    tried = resumed.data.clone()
    resumed.data.copy_(values)
    train(values, optimiser, given[stop : stop + 1])
    assert torch.equal(tried, values)

    train(values, optimiser, given[stop + 1 :])
    train(resumed, second, given[stop:])
    assert torch.equal(resumed, values)


def test_a_resting_tensor_stays_and_gets_its_basis_once_it_trains():
    given = gradients(REFRESH_EVERY, (5, 3))
    (early, first), (late, second) = soap([(5, 3)]), soap([(5, 3)])
    train(late, second, torch.zeros(2 * REFRESH_EVERY, 15))
    assert late.eq(1).all()
    train(early, first, given)
    train(late, second, given)
    assert all(torch.equal(first.read(name), second.read(name)) for name in first.sizes)


@pytest.mark.parametrize("delay", [0, 4])
def test_an_overflowing_covariance_is_dropped(delay):
    values, optimiser = soap([(5, 3)], delay=delay)
    train(values, optimiser, torch.full((REFRESH_EVERY + delay, 15), 1e19))
    assert values.isfinite().all() and optimiser.read("preconditioners").isfinite().all()


def test_the_refresh_follows_its_settings():
    values = nn.Parameter(torch.ones(15))
    optimiser = optimiser_of(
        Optimiser(algorithm="soap", refresh_every=7, refresh_delay=2), values, Layout([(5, 3)]), RATE
    )
    bases = []
    for gradient in gradients(20, (5, 3)):
        train(values, optimiser, [gradient])
        bases.append(optimiser.read("preconditioners")[25:50].clone())
    assert [step for step in range(2, 21) if not torch.equal(bases[step - 1], bases[step - 2])] == [9, 16]
    with pytest.raises(SettingsError, match="optimiser.refresh_delay.*refresh_every"):
        degan.settings.load("smoke", ["optimiser.refresh_delay=10"])


@pytest.mark.parametrize(("every", "delay"), [(1, 0), (5, 4), (40, 5)])
def test_the_recipes_delay_gives_way_to_a_short_interval(every, delay):
    recipe = "recipe=photos", "mode={name: local}", f"optimiser.refresh_every={every}"
    assert degan.settings.load("smoke", recipe).optimiser.refresh_delay == delay


@pytest.mark.slow
def test_a_fork_takes_a_later_refresh_but_keeps_a_delay(tmp_path):
    run, new = tmp_path / "run", tmp_path / "new"
    small = "model.hidden=8", "model.latent=4", "model.image_size=8", "peers=1", "run.steps=12", *cases.QUIET
    runs.live(degan.settings.load("smoke", [*small, "optimiser.algorithm=soap", "optimiser.refresh_delay=5"]), run)
    fork = ["fork", str(run), "--out", str(new), "--set", "run.steps=32", "--set", "optimiser.refresh_every=16"]
    assert main([*fork, "--set", "optimiser.refresh_delay=0"]) == 2
    assert main([*fork, "--set", "optimiser.refresh_delay=15"]) == 0
    runs.live(cases.folder_settings(new), new, resumes=True)
    assert (new / "w0/checkpoints/000032").is_dir()


@pytest.mark.slow
@on_device
def test_a_state_moves_between_the_cpu_and_a_device_that_stacks_its_tensors(device):
    shapes = [(4, 3), (5,), (2, 3, 2), (4, 3), (2, 3, 2), (4, 3)]
    given = gradients(26, [sum(map(math.prod, shapes))])
    (expected, on_cpu), (values, optimiser) = soap(shapes, delay=4), soap(shapes, device=device, delay=4)
    train(expected, on_cpu, given[:12])
    values.data.copy_(expected)
    optimiser.steps = on_cpu.steps
    for name in on_cpu.sizes:
        optimiser.write(name, on_cpu.read(name))

    train(expected, on_cpu, given[12:])
    train(values, optimiser, given[12:].to(device))
    torch.testing.assert_close(values.cpu(), expected, atol=1e-4, rtol=0)
    found, wanted = (one.read("preconditioners").cpu().abs() for one in (optimiser, on_cpu))
    torch.testing.assert_close(found, wanted, atol=1e-2, rtol=1e-3)


def test_bases_are_not_averaged():
    with pytest.raises(SettingsError, match="mode.optimiser_state.*soap"):
        degan.settings.load(SMOKE_FLGAN, ["optimiser.algorithm=soap", "mode.optimiser_state=average", "mode.codec=raw"])


@pytest.mark.slow
@on_device
def test_a_device_takes_the_steps_of_the_cpu_and_a_refresh_is_one_copy_each_way(device):
    given = gradients(3 * REFRESH_EVERY - 1, [SIZE])
    given[:, 5:77] *= torch.arange(len(given))[:, None] > 3
    covariance_bytes = 4 * sum(side**2 for side in (4, 3, 6, 2, 4, 9))
    for delay, waits in (0, 1), (4, 0):
        (expected, on_cpu), (values, optimiser) = soap(delay=delay), soap(device=device, delay=delay)
        train(expected, on_cpu, given)
        first, second = given.to(device).split(2 * REFRESH_EVERY - 1)
        train(values, optimiser, first)
        with counted() as of_all, counted(is_this_thread=True) as counts:
            train(values, optimiser, second)
        assert counts["wait"] == waits
        assert of_all["bytes_to_host"] == of_all["bytes_to_device"] == covariance_bytes
        torch.testing.assert_close(values.cpu(), expected, atol=1e-4, rtol=0)


@pytest.mark.slow
@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    "mode",
    [("mode.codec=sign", "optimiser.refresh_delay=4"), ("mode.exchange=gradients", "mode.own=lookahead")],
    ids=str,
)
def test_a_fork_continues_bitwise_with_shared_and_local_bases(tmp_path, mode):
    run, new = tmp_path / "run", tmp_path / "new"
    small = "model.hidden=8", "model.latent=4", "model.image_size=8", "peers=2", "keep_local=[discriminator]"
    length = "run.steps=24", "run.checkpoint_every=12"
    runs.live(degan.settings.load("smoke", [*small, *cases.QUIET, *length, *mode, "optimiser.algorithm=soap"]), run)
    assert main(["fork", str(run), "--out", str(new), "--step", "12"]) == 0
    runs.live(cases.folder_settings(new), new, resumes=True)

    for file in "model", "optimiser":
        first, second = (load_file(one / f"w1/checkpoints/000024/{file}.safetensors") for one in (run, new))
        torch.testing.assert_close(first, second, rtol=0, atol=0)
    assert first.keys() >= {"generator.preconditioners", "discriminator.local.preconditioners"}
