"""A script's noise and its accountant, through restarts and restores."""

import contextlib
import json
import shutil

import pytest
import torch

from degan.features.script.accountants import Accountants
from degan.features.script.kept_state import seed_fully
from tests.degan.features.script.scripts import Sites

pytestmark = pytest.mark.slow


def start(home, *steps):
    """One incarnation that sends these passes, of three steps each; returns the steps that its accountant counts."""
    accountant = pytest.importorskip("opacus.accountants").RDPAccountant()
    record = Accountants([accountant], home)
    record.load(*record.read())
    for step in steps:
        for _ in range(3):
            accountant.step(noise_multiplier=2.0, sample_rate=0.1)
        record.end_pass(step)
        record.save()
    return sum(count for *_, count in accountant.history)


@pytest.mark.costly
def test_a_restored_or_lost_folder_forgets_no_pass(tmp_path):
    home = tmp_path / "w0"
    assert start(home, 1, 2) == 6
    shutil.copytree(home, tmp_path / "backup")
    assert start(home, 2, 3, 4) == 15

    shutil.rmtree(home)
    shutil.copytree(tmp_path / "backup", home)
    assert start(home, 3) == 18

    shutil.rmtree(home)
    assert start(home, 5, 7) == 18


def test_seeds_that_share_their_low_bits_give_different_numbers():
    draws = set()
    for seed in (1, 1 + 2**32, 1 + 2**200):
        seed_fully(generator := torch.Generator(), seed)
        draws.add(torch.rand(1, generator=generator, dtype=torch.float64).item())
    assert len(draws) == 3


# The inputs are zeros, so an update is the noise alone. All seeds are fixed, and the accountant is not in `keep`.
OPACUS = """\
import json, os, opacus, torch, degan
torch.manual_seed(0)
net, engine = torch.nn.Linear(4, 1, bias=False), opacus.PrivacyEngine(accountant="rdp")
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.arange(64)), batch_size=32)
model, optimiser, loader = engine.make_private(
    module=net, optimizer=torch.optim.SGD(net.parameters(), lr=1.0), data_loader=loader, noise_multiplier=2.0,
    max_grad_norm=1.0, noise_generator=%s)
for epoch in degan.rounds(net, samples=64, keep=[optimiser]):
    torch.manual_seed(0)
    (cases,) = next(iter(loader))
    optimiser.zero_grad()
    model(torch.zeros(len(cases), 4)).sum().backward()
    optimiser.step()
    line = [net.weight.grad.tolist(), cases.tolist(), engine.accountant.history[0][2]]
    print(json.dumps(line), file=open(os.environ["HERE"] + "/passes", "a"), flush=True)
"""


@pytest.mark.release
@pytest.mark.parametrize("generator", ["None", "torch.Generator().manual_seed(0)"])
def test_no_seed_and_no_restart_repeats_the_noise_or_the_batches_of_opacus(tmp_path, redis_url, generator):
    with contextlib.closing(Sites(tmp_path, redis_url, 1)) as run:
        run.script.write_text(OPACUS % generator)
        for steps in (2, 4):
            assert run.train("--set", f"run.steps={steps}", "--resume", "latest") == [0], run.started[-1].text

    noises, batches, counts = zip(*map(json.loads, (tmp_path / "passes").read_text().splitlines()), strict=True)
    assert len(set(map(str, noises))) == len(set(map(str, batches))) == 4 and counts == (1, 2, 3, 4)
