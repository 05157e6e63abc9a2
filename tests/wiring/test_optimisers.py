"""Every setting of `optimiser` reaches every algorithm, for shared and local weights. The reference is `torch.optim`.

SOAP is AdamW until its first eigenvectors arrive; tests/degan/training/test_soap.py compares its later steps.
"""

import copy
import math

import pytest
import torch
import torch.nn.functional as F
from safetensors.torch import load_file
from torch import nn

from degan import user_code
from degan.assemble import build_setup
from degan.core.runtime.training import Training
from degan.settings.schema.models import Optimiser
from tests.golden.runs import live
from tests.wiring.plain import DEADLINE
from tests.wiring.relay import CLASSES, SIDE
from tests.wiring.small import settings_of

# No two values are equal, and none is a default.
COMMON = {"lr": 0.004, "lr_scale": 0.6, "weight_decay": 0.8, "warm_up": 2, "schedule": "cosine", "clip": 3.0}
ADAPTIVE = COMMON | {"betas": [0.7, 0.85], "decay_after": 4}
GIVEN = {
    "sgd": COMMON | {"momentum": 0.65},
    "adam": ADAPTIVE,
    "adamw": ADAPTIVE,
    "soap": ADAPTIVE | {"refresh_every": 7, "refresh_delay": 3},
}
# Until the first eigenvectors are used.
GAN_STEPS = 10
OF_GANS = {"generator_lr": 0.02, "discriminator_lr": 0.05, "ema_decay": 0.45, "ema_ramp": 0.3}
WHOLE = {"name": "partial_exchange", "parts": 1, "slack": 0, "codec": "raw"}
MODES = {
    "gradients": WHOLE | {"exchange": "gradients", "own": "delayed"},
    "weights": WHOLE | {"exchange": "parameters"},
    "federated": {"name": "federated", "local_steps": 1, "fraction": 1, "weighting": "uniform", "deadline": DEADLINE},
    "local": {"name": "local"},
}


def test_each_setting_has_a_test():
    # In test_accumulation.py, and in the tests on devices.
    elsewhere = {"accumulate", "mixed_precision"}
    assert set(Optimiser.__struct_fields__) == {"algorithm"}.union(*GIVEN.values(), OF_GANS, elsewhere)


def reference(algorithm: str, given: dict, network: nn.Module, rate: float) -> torch.optim.Optimizer:
    options = {name: given[name] for name in ("weight_decay", "momentum") if name in given}
    if algorithm != "sgd":
        options["betas"] = tuple(given.get("betas", Optimiser().betas))
    if algorithm == "soap":
        options.setdefault("weight_decay", 0.0)
    kind = {"sgd": torch.optim.SGD, "adam": torch.optim.Adam}.get(algorithm, torch.optim.AdamW)
    return kind(network.parameters(), given.get("lr_scale", 1) * rate, foreach=False, **options)


def take_step(optimiser: torch.optim.Optimizer, given: dict, step: int, steps: int) -> None:
    share, warm_up = 1.0, given.get("warm_up", 0)
    if step <= warm_up:
        share = step / warm_up
    elif given.get("schedule") == "cosine":
        share = (1 + math.cos(math.pi * (step - 1 - warm_up) / (steps - warm_up))) / 2
    if step > given.get("decay_after", math.inf):
        share *= math.sqrt(given["decay_after"] / step)
    optimiser.param_groups[0]["lr"] = share * optimiser.defaults["lr"]
    optimiser.step()


def classifier() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(SIDE * SIDE, 3), nn.Tanh(), nn.Linear(3, len(CLASSES)))


def average(tensors: list[torch.Tensor]) -> None:
    mean = torch.stack(tensors).mean(0)
    for tensor in tensors:
        tensor.copy_(mean)


def plain_training(settings, algorithm: str, given: dict, mode: str):
    """Yields the workers' networks after each step. Their first layer is shared, and their last one is local."""
    setups = [build_setup(settings, worker) for worker in range(2)]
    networks = [classifier() for _ in setups]
    for network, setup in zip(networks, setups, strict=True):
        network.load_state_dict(setup.learner.modules["classifier"].state_dict())
    optimisers = [reference(algorithm, given, network, given["lr"]) for network in networks]
    shared = list(zip(*(network[1].parameters() for network in networks), strict=True))

    for step in range(1, settings.run.steps + 1):
        for network, setup in zip(networks, setups, strict=True):
            batch = setup.shard.next_batch()
            network.zero_grad()
            F.cross_entropy(network(batch.samples), batch.labels).backward()
            nn.utils.clip_grad_norm_(network.parameters(), given.get("clip", math.inf))
        for copies in shared if mode == "gradients" else ():
            average([one.grad for one in copies])
        for optimiser in optimisers:
            take_step(optimiser, given, step, settings.run.steps)
        for copies in shared if mode in ("weights", "federated") else ():
            average([one.data for one in copies])
        yield networks


@pytest.mark.parametrize(
    ("algorithm", "has_defaults", "mode"),
    [
        ("sgd", False, "federated"),
        ("adam", False, "gradients"),
        ("adamw", False, "weights"),
        ("soap", False, "weights"),
        *((algorithm, True, "local") for algorithm in GIVEN),
    ],
)
def test_a_run_takes_the_steps_of_torch(tmp_path, monkeypatch, algorithm, has_defaults, mode):
    # It would take longer than the training.
    monkeypatch.setattr("degan.core.job.describe.write_files", lambda *_, **__: None)
    given = {"lr": 0.01} if has_defaults else GIVEN[algorithm]
    unrotated = given.get("refresh_every", 10) + given.get("refresh_delay", 0)
    user_code.give({"classifier": classifier})
    values = {
        "classifier": {"name": "own", "image_size": SIDE},
        "keep_local": ["classifier.3"],
        "optimiser": given | {"algorithm": algorithm},
        "mode": MODES[mode],
        "run.steps": unrotated + 1,
        "run.checkpoint_every": unrotated,
    }
    settings = settings_of(tmp_path, values)
    live(settings, tmp_path)

    for step, networks in enumerate(plain_training(settings, algorithm, given, mode), 1):
        for worker, network in enumerate(networks if step >= unrotated else ()):
            saved = load_file(tmp_path / f"w{worker}/checkpoints/{step:06}/model.safetensors")
            for name, expected in network.state_dict().items():
                is_rotated = algorithm == "soap" and step > unrotated and name.endswith("weight")
                is_equal = torch.allclose(saved[f"classifier.{name}"], expected, rtol=0, atol=2e-6)
                assert is_equal != is_rotated, (step, worker, name)


@pytest.mark.parametrize("algorithm", GIVEN)
def test_each_network_of_a_gan_has_its_own_rate_and_the_ema_follows_all_its_limits(tmp_path, monkeypatch, algorithm):
    # Then the ramp, the warm-up and `ema_decay` each limit the decay in some step.
    monkeypatch.setattr("degan.training.learner.gradient_learner.MIN_RAMPED_EMA_STEPS", 1)
    # Only the loop applies these two.
    given = GIVEN[algorithm] | OF_GANS | {"warm_up": 0, "schedule": None}
    values = {
        "model": {"name": "mlp", "latent": 2, "hidden": 3, "image_size": SIDE},
        "keep_local": ["*.bias"],
        "optimiser": given | {"algorithm": algorithm},
        "mode": MODES["weights"],
    }
    setup = build_setup(settings_of(tmp_path, values), 1)
    pair, training = setup.learner, Training(setup.settings, setup.learner, print)
    networks = {name: copy.deepcopy(pair.modules[name]) for name in ("generator", "discriminator")}
    optimisers = {name: reference(algorithm, given, one, given[f"{name}_lr"]) for name, one in networks.items()}
    ema = copy.deepcopy(networks["generator"])

    for step in range(1, GAN_STEPS + 1):
        training.begin(setup.shard.next_batch)
        training.train()
        training.end()
        for name, network in networks.items():
            for ours, theirs in zip(network.parameters(), pair.modules[name].parameters(), strict=True):
                ours.grad = theirs.grad.clone()
            take_step(optimisers[name], given, step, GAN_STEPS)
            torch.testing.assert_close(list(pair.modules[name].parameters()), list(network.parameters()))

        decay = min(given["ema_decay"], (1 + step) / (10 + step), 1 - 1 / max(1, given["ema_ramp"] * step))
        for mean, newest in zip(ema.parameters(), networks["generator"].parameters(), strict=True):
            mean.data.lerp_(newest.data, 1 - decay)
        torch.testing.assert_close(list(pair.ema.module.parameters()), list(ema.parameters()))
