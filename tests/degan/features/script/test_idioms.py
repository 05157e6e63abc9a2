"""The idioms of public training scripts, in worker processes over Redis."""

import signal

import pytest
import torch
from safetensors.torch import load_file

from degan.cli import export
from degan.features.verdict import records
from tests.degan.features.script.scripts import assert_equal, kill_both_in
from tests.degan.features.script.test_workers import sites  # noqa: F401
from tests.support.workers import wait_for

pytestmark = pytest.mark.slow

# ruff: noqa: F811

# Frozen between its updates, with an EMA, over 7 steps that it ends by itself.
GAN_STYLE = {
    "before": "import copy; ema = copy.deepcopy(model.requires_grad_(False)).eval()\n"
    "def save_ema(name): degan.save_own(save_file, ema.state_dict(), f'{HERE}/ema-{name}-{W}-0')\n"
    "model.register_forward_pre_hook(lambda *_: model.requires_grad_(True) and None)",
    "arguments": "over=range(1, 8), steps=3, keep=[optimiser], trained=model, ema=ema",
    "inside": """\
model.requires_grad_(False)
for slow, fast in zip(ema.parameters(), model.parameters()): slow.lerp_(fast, 0.3)
save_ema(f"end{epoch}")
if epoch == 7: break
"""
    + kill_both_in(5),
    "after": "save_ema('final')",
}


def test_one_worker_ends_a_loop_over_steps_bitwise_as_the_plain_script(sites):
    plain, worker = sites(1, **GAN_STYLE), sites(1, **GAN_STYLE)
    plain.train_plainly()
    assert worker.train() == [0]
    for name in ("final", "ema-final"):
        assert_equal(worker.saved(name), plain.saved(name))


@pytest.mark.costly
@pytest.mark.parametrize("mode", ["diloco", "partial_exchange"])
def test_all_sites_end_with_the_mean_of_their_emas_also_after_a_kill(sites, tmp_path, mode):
    whole, killed = (sites(2, f"mode.name={mode}", **GAN_STYLE) for _ in range(2))
    (killed.folder / "kill").touch()
    assert whole.train() == [0, 0] and killed.train() == [-signal.SIGKILL] * 2

    large, small = (whole.saved("ema-end7", worker)["0.weight"] for worker in (0, 1))
    assert not torch.allclose(large, small, atol=1e-4)
    torch.testing.assert_close(whole.saved("ema-final")["0.weight"], (large + small) / 2)
    assert_equal(whole.saved("ema-final", 1), whole.saved("ema-final", 0))
    assert export.main([str(whole.run), "--network", "ema", "--out", str(tmp_path / "ema.safetensors")]) == 0
    assert_equal(load_file(tmp_path / "ema.safetensors"), whole.saved("ema-final"))

    (killed.folder / "kill").unlink()
    (killed.folder / "top3-1-0").unlink()
    assert killed.train("--resume", "latest") == [0, 0] and not killed.has_saved("top3", 1)
    for name in ("final", "ema-final"):
        assert_equal(killed.saved(name, 1), whole.saved(name, 1))


@pytest.mark.costly
def test_the_verdict_compares_the_emas(sites):
    error = "(ema(x[{}]) - y[{}]).abs()[:, 0]"
    lines = GAN_STYLE | {
        "inside": f"degan.score(dict(mae={error.format(':50', ':50')}))\n" + GAN_STYLE["inside"],
        "after": f"print('tested', degan.score(dict(mae={error.format('50:', '50:')}))['mae'])",
    }
    run = sites(2, "run.baseline=true", **lines)
    assert run.train() == [0, 0]
    overall = records.read(run.run / "w1").overall
    assert f"tested {overall.together}" in run.started[1].text and overall.alone != overall.together


def test_a_late_site_with_fewer_batches_sends_only_a_pass_at_the_runs_rates(sites):
    before = """\
import time
batches, extra = [5, 2][W], torch.optim.SGD([model[0].bias], lr=1.0)
scheduler = torch.optim.lr_scheduler.LambdaLR(extra, lambda step: 1 - step / (6 * batches))"""
    inside = """\
print("rate", epoch, round(6 * extra.param_groups[0]["lr"], 6))
os.path.exists(f"{HERE}/first-{W}-0") or os.rename(f"{HERE}/top{epoch}-{W}-0", f"{HERE}/first-{W}-0")
for _ in range(batches): extra.step(); scheduler.step()
while epoch == 2 and W == 0 and not os.path.exists(f"{HERE}/go"): time.sleep(0.01)"""
    lines = {"before": before, "arguments": "over=range(1, 7), keep=[optimiser, extra, scheduler]", "inside": inside}
    run = sites(2, "bus.begin_with=1", "connect_timeout_s=0.5", "bus.lease_s=3", **lines)
    first = run.start(0)
    wait_for(lambda: run.has_saved("top2", 0), "the second pass")
    late = run.start(1)
    late.until("waiting")
    (run.folder / "go").touch()
    assert (first.end(), late.end()) == (0, 0)

    trial, *counted = [line.split()[1:] for line in late.text.splitlines() if line.startswith("rate ")]
    joined = int(trial[0])
    assert counted == [[str(epoch), f"{7.0 - epoch}"] for epoch in range(joined, 7)]
    assert_equal(run.saved(f"top{joined}", 1), run.saved("first", 1))


@pytest.mark.parametrize(
    ("lines", "said"),
    [
        (
            {"arguments": "rounds=1, labels=dict(tags=['Smith', 'Jones'][:: 1 - 2 * W])"},
            "labels['tags']: the same 2 names at worker 0, but in another order",
        ),
        (
            {"before": "model[3].requires_grad_(False)"},
            "(classifier.3.weight, ...) are not sent, and differ at worker 0",
        ),
    ],
)
def test_a_site_that_means_something_else_is_told_what_differs(sites, lines, said):
    run = sites(2, **lines)
    assert run.train() == [2, 2]
    assert said in run.started[1].text.splitlines()[-1]
    assert not any(
        "address" in one.text or "Smith" in one.text.replace(lines.get("arguments", "?"), "") for one in run.started
    )


def test_a_resume_restores_the_variables_that_keep_names(sites):
    lines = {
        "before": "rate, best = 1.0, None",
        "arguments": "rounds=4, keep=['rate', optimiser, 'best']",
        "inside": "rate /= 2; best = min(best or float('inf'), rate + 1)\n"
        "model[0].bias.data += best\n"
        "if epoch == 2 and os.path.exists(f'{HERE}/kill'): os.kill(os.getpid(), signal.SIGKILL)",
    }
    plain, killed = sites(1, **lines), sites(1, **lines)
    plain.train_plainly()
    (killed.folder / "kill").touch()
    assert killed.train() == [-signal.SIGKILL]

    (killed.folder / "kill").unlink()
    assert killed.train("--resume", "latest") == [0]
    assert_equal(killed.saved("final"), plain.saved("final"))


def test_a_save_with_the_ema_copied_into_the_model_writes_the_joint_ema(sites):
    before = "shadows = [one.detach().clone() for one in model.parameters()]\n"
    before += "def put(values): [one.data.copy_(value) for one, value in zip(model.parameters(), values)]"
    inside = """\
for slow, fast in zip(shadows, model.parameters()): slow.lerp_(fast.detach(), 0.3)
stored = [one.detach().clone() for one in model.parameters()]
put(shadows); degan.save_joint(save, "swapped"); put(stored)
degan.save_joint(save, "raw")"""
    after = "put(shadows); save('ema')"
    run = sites(2, before=before, arguments="rounds=2, ema=shadows", inside=inside, after=after)
    assert run.train() == [0, 0]

    assert not torch.equal(run.saved("ema")["0.weight"], run.saved("final")["0.weight"])
    for worker in (0, 1):
        assert_equal(run.saved("swapped", worker), run.saved("ema"))
        assert_equal(run.saved("raw", worker), run.saved("final"))


def test_a_constant_copy_of_the_trained_network_keeps_its_values(sites):
    lines = {
        "before": "import copy; torch.manual_seed(0); [one.data.normal_() for one in model.parameters()]\n"
        "model = {'policy': model, 'reference': (reference := copy.deepcopy(model).requires_grad_(False))}\n"
        "class Both(dict):\n"
        "    def __getattr__(self, name): return getattr(self['policy'], name)\n"
        "    def __call__(self, x): return self['policy'](x / 100)\n"
        "model = Both(model); save_file(reference.state_dict(), f'{HERE}/first-{W}-0')",
        "after": "save_file(reference.state_dict(), f'{HERE}/last-{W}-0')",
    }
    run = sites(2, **lines)
    assert run.train() == [0, 0]
    assert_equal(run.saved("last"), run.saved("first"))


def test_a_script_may_replace_the_standard_streams(sites):
    before = """\
class Tee:
    def write(self, text): print(text, file=open(f"{HERE}/tee", "a"))
    def flush(self): pass
sys.stdout = sys.stderr = Tee()
print("the script's line")"""
    run = sites(1, before=before)
    assert run.train() == [0]
    assert (run.folder / "tee").read_text().split("\n")[0] == "the script's line"
    assert "training samples" in run.started[0].text and "training samples" not in (run.folder / "tee").read_text()
