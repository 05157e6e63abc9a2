"""Scripts that exchange after every step, in worker processes: the cost of a step, and workers that add nothing."""

import json
import textwrap

import pytest
import torch

from tests.degan.features.script.scripts import assert_equal
from tests.degan.features.script.test_workers import sites  # noqa: F401
from tests.support.workers import wait_for

pytestmark = pytest.mark.slow

SCRIPT = """\
import copy, json, os, torch, degan
from safetensors.torch import save_file
from torch import nn
W, HERE, device, seed, updates_ema = int(os.environ["DEGAN_WORKER"]), os.environ["HERE"], "cpu", None, True
{before}
torch.manual_seed(W if seed is None else seed)
model = nn.Sequential(nn.Linear(20, 20), nn.BatchNorm1d(20), nn.Linear(20, 20))
model.register_buffer("noise", torch.randn(8, 8))
model.to(device)
ema = copy.deepcopy(model).requires_grad_(False)

def save(name):
    tensors = nn.ModuleDict(dict(model=model, ema=ema)).state_dict()
    degan.save_own(save_file, {{key: one.cpu().clone() for key, one in tensors.items()}}, f"{{HERE}}/{{name}}-{{W}}-0")

for step in degan.rounds(model, samples=10 + 20 * W, over=range({steps}), steps=1, ema=ema):
{top}
    for weight, average in zip(model.parameters(), ema.parameters()):
        weight.data.add_(0.01 * torch.randn(weight.shape).to(device))
        if updates_ema:
            average.lerp_(weight.data, 0.1)
{inside}
save("final")
{after}
"""
IN_PARTS = ["mode.name=partial_exchange", "mode.parts=4", "mode.slack=2", "mode.codec=sign"]
PART_BYTES = 4 * 880 // 4
ON_DEVICE = """\
from degan.core.job import saving
from peers.exchange import early_sums
from tests.support import fake_device
device, counts, before = fake_device.install(), [], None
# As for a large model.
saving.MAX_COPY_BYTES = early_sums.MIN_ROUND_VALUES = 0"""


def stepping(sites, *overrides, workers=2, steps=12, before="", top="", inside="", after=""):  # noqa: F811
    run = sites(workers, *overrides)
    top, inside = (textwrap.indent(one, "    ") for one in (top, inside))
    run.script.write_text(SCRIPT.format(before=before, steps=steps, top=top, inside=inside, after=after))
    return run


def warnings_of(run):
    return [line for worker in run.started for line in worker.text.splitlines() if "warning" in line]


def test_a_step_on_a_device_moves_only_its_part_and_ends_with_the_weights_of_the_cpu(sites):  # noqa: F811
    on_cpu = stepping(sites, *IN_PARTS, steps=70)
    on_device = stepping(
        sites,
        *IN_PARTS,
        "bus.threads=2",
        steps=70,
        before=ON_DEVICE,
        top="counts.append(before and fake_device.totals() - before)",
        inside="before = fake_device.totals()",
        after="json.dump(counts, open(f'{HERE}/counts{W}', 'w'))",
    )
    assert on_cpu.train() == on_device.train() == [0, 0]
    assert_equal(on_device.saved("final", 1), on_cpu.saved("final", 0))
    # Each worker has drawn its own constant buffer.
    assert warnings_of(on_cpu) == warnings_of(on_device) == []

    # Steps 32 and 64 are checked, and the last ones too.
    counts = json.loads((on_device.folder / "counts1").read_text())[37:53]
    moved = [(one["bytes_to_host"], one["bytes_to_device"], one["wait"]) for one in counts]
    assert moved == [(PART_BYTES, PART_BYTES, 1)] * 16


@pytest.mark.costly
def test_a_nan_between_two_checks_ends_its_worker_and_reaches_no_model(sites):  # noqa: F811
    inside = "if W == 1 and step >= 5: model[2].weight.data.fill_(torch.nan)"
    run = stepping(sites, *IN_PARTS, steps=20, before=ON_DEVICE, inside=f"{inside}\nsave(f'end{{step}}')")
    assert run.train() == [0, 2] and "classifier.2.weight has NaN" in run.started[1].text
    assert not run.has_saved("end10", 1) and all(one.isfinite().all() for one in run.saved("final").values())


@pytest.mark.parametrize(
    ("mode", "updater"),
    [
        (IN_PARTS, 1),
        (["mode.name=federated"], 0),
        (["mode.name=diloco", "mode.route=all_reduce"], 1),
        pytest.param(["mode.name=streaming_diloco", "mode.route=all_reduce"], 0, marks=pytest.mark.release),
    ],
    ids=["parts", "leader", "reduced", "stream"],
)
def test_an_ema_that_only_one_worker_updates_is_that_workers(sites, mode, updater):  # noqa: F811
    run = stepping(sites, *mode, before=f"updates_ema = W == {updater}", inside="save(f'end{step}')")
    assert run.train() == [0, 0]
    updated = run.saved("end11", updater)["ema.0.weight"]
    for worker in (0, 1):
        torch.testing.assert_close(run.saved("final", worker)["ema.0.weight"], updated)
    assert not warnings_of(run)


def test_in_gossip_a_trained_ema_is_not_mixed_with_an_untrained_one(sites):  # noqa: F811
    run = stepping(sites, "mode.name=gossip", before="updates_ema = W == 1", inside="save(f'end{step}')")
    assert run.train() == [0, 0]
    updated, first = (run.saved(name, 1)["ema.0.weight"] for name in ("end11", "end0"))
    torch.testing.assert_close(run.saved("final", 1)["ema.0.weight"], updated)
    assert (run.saved("final", 0)["ema.0.weight"] - updated).norm() < (first - updated).norm() / 3


@pytest.mark.costly
def test_a_worker_stops_if_its_untrained_ema_would_enter_the_mean(sites):  # noqa: F811
    run = stepping(
        sites,
        "mode.name=partial_exchange",
        "mode.slack=0",
        "mode.reduce=median",
        "run.checkpoint_every=2",
        workers=3,
        before="updates_ema = W < 2",
    )
    assert run.train() == [0, 0, 2] and "ema: " in run.started[2].text


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("mode", [IN_PARTS, ["mode.name=gossip"]], ids=["parts", "gossip"])
def test_workers_with_identical_updates_stop(sites, mode):  # noqa: F811
    gradient = "model(torch.ones(2, 20)).sum().backward()"
    run = stepping(sites, *mode, workers=3, before="seed = W % 2", inside=gradient)
    codes = run.train()
    assert 2 in codes and codes[1] != 2
    assert "workers 0, 2 compute identical updates" in run.started[codes.index(2)].text.splitlines()[-1]


@pytest.mark.parametrize(
    ("mode", "workers", "steps"),
    [(IN_PARTS, 2, 12), (["mode.name=federated", "privacy.secure_sum=3"], 3, 1)],
    ids=["digests", "blind"],
)
def test_a_constant_buffer_that_is_not_shared_stops_a_worker_if_it_differs(sites, mode, workers, steps):  # noqa: F811
    run = stepping(sites, *mode, workers=workers, steps=steps, inside="model.position.add_(1)")
    buffers = """\
model.register_buffer("position", torch.tensor(W))
model.register_buffer("equal", torch.arange(8))
model.register_buffer("order", torch.randperm(8))
model.to(device)
"""
    run.script.write_text(run.script.read_text().replace("model.to(device)\n", buffers))
    assert "classifier.order is not shared" in run.started[run.train().index(2)].text.splitlines()[-1]


@pytest.mark.costly
def test_a_joiner_without_a_checkpoint_takes_its_helpers_epoch(sites):  # noqa: F811
    before = """\
import time
extra = torch.optim.SGD([model[0].bias], lr=1.0)
scheduler = torch.optim.lr_scheduler.ExponentialLR(extra, 0.5)"""
    inside = """\
if W == 1: open(f"{HERE}/joined", "a").write(f"{epoch} {extra.param_groups[0]['lr']}\\n")
if W == 0 and epoch > 8: time.sleep(0.05)
extra.step()
if epoch % 4 == 3: scheduler.step()"""
    lines = {"before": before, "inside": inside, "arguments": "over=range(9999), steps=1, keep=[optimiser, scheduler]"}
    run = sites(2, *IN_PARTS, "bus.begin_with=1", "connect_timeout_s=0.5", **lines)
    run.start(0)
    wait_for(lambda: run.has_saved("top9", 0), "the third epoch")
    late = run.start(1)
    joined = run.folder / "joined"
    wait_for(lambda: joined.exists() and joined.read_text().count("\n") > 5, "the joiner's steps")

    rates = [line.split() for line in joined.read_text().splitlines()[:5]]
    assert [float(rate) for _, rate in rates] == [0.5 ** (int(step) // 4) for step, _ in rates]
    assert "has missed rounds" not in late.text
