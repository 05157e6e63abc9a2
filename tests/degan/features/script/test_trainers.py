"""The real Trainers of Lightning and Hugging Face, and accelerate's wrappers, in worker processes."""

import importlib.util
import json
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from degan.features.verdict import records
from tests.degan.features.script.scripts import Sites, assert_equal
from tests.support import forks
from tests.support.tiers import at_release, release_except
from tests.support.workers import wait_for

pytestmark = pytest.mark.slow

# `step` is called in each training batch. With the file `plain` the script trains without degan.
COMMON = """\
import json, os, signal, time
import torch
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader, TensorDataset
import degan
from degan.features.script import rounds

HERE, W = os.environ["HERE"], int(os.environ.get("DEGAN_WORKER", 0))
IS_PLAIN, SAMPLES = "DEGAN_WORKER" not in os.environ, [20, 28][W]
torch.manual_seed(W)
x = torch.randn(SAMPLES, 4)
y = x.sum(1, keepdim=True)
torch.manual_seed(5)

def save(name, model):
    degan.save_own(save_file, {key: one.clone() for key, one in model.state_dict().items()}, f"{HERE}/{name}-{W}-0")

def step(optimiser, cases):
    index = None if IS_PLAIN else rounds.current().index
    if os.path.exists(f"{HERE}/kill-{index}"):
        os.remove(f"{HERE}/kill-{index}")
        os.kill(os.getpid(), signal.SIGKILL)
    with open(f"{HERE}/steps-{W}", "a") as file:
        print(json.dumps([index, optimiser.param_groups[0]["lr"], cases.flatten().tolist()]), file=file)
    while W == 0 and os.path.exists(f"{HERE}/hold-{index}"):
        time.sleep(0.01)
"""

# `make test-oldest` has only the second package.
PACKAGE = "lightning.pytorch" if importlib.util.find_spec("lightning") else "pytorch_lightning"
# An epoch of worker 0 has five batches.
LIGHTNING = f"import {PACKAGE} as lightning\nfrom {PACKAGE}.callbacks import *"
LIGHTNING += """
from torch.optim.lr_scheduler import ExponentialLR, ReduceLROnPlateau

class Regression(lightning.LightningModule):
    def __init__(self, norm=nn.Identity, interval="epoch", frequency=1):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 6), norm(6), nn.Dropout(0.2), nn.Linear(6, 1))
        self.schedule = dict(interval=interval, frequency=frequency)
    def training_step(self, batch, index):
        step(self.trainer.optimizers[0], batch[1])
        return (self.layers(batch[0]) - batch[1]).square().mean()
    def configure_optimizers(self):
        optimiser = torch.optim.SGD(self.parameters(), lr=0.05, momentum=0.5)
        return [optimiser], [dict(scheduler=ExponentialLR(optimiser, 0.9), **self.schedule)]

class Plateau(Regression):
    def validation_step(self, batch, index):
        self.log("loss", float(self.global_step))
    def val_dataloader(self):
        return DataLoader(x, batch_size=20)
    def configure_optimizers(self):
        optimiser = torch.optim.SGD(self.parameters(), lr=0.05)
        schedulers = ExponentialLR(optimiser, 0.9), ReduceLROnPlateau(optimiser, patience=0)
        return [optimiser], [dict(scheduler=one, monitor="loss") for one in schedulers]

class Gan(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.generator, self.discriminator = nn.Linear(2, 4), nn.Linear(4, 1)
    def training_step(self, batch, index):
        step(self.trainer.optimizers[0], batch[1])
        for optimiser, sign in zip(self.optimizers(), (-1, 1)):
            self.toggle_optimizer(optimiser)
            fake = self.discriminator(self.generator(torch.randn(4, 2)))
            self.manual_backward(nn.functional.softplus(sign * (fake - self.discriminator(batch[0]))).mean())
            optimiser.step()
            optimiser.zero_grad()
            self.untoggle_optimizer(optimiser)
    def on_train_epoch_end(self):
        self.lr_schedulers().step()
    def configure_optimizers(self):
        optimisers = [torch.optim.Adam(one.parameters(), lr=0.05) for one in (self.generator, self.discriminator)]
        return optimisers, [ExponentialLR(optimisers[0], 0.9)]

class GanWithBatchSchedule(Gan):
    def on_train_batch_end(self, *batch):
        self.lr_schedulers().step()
    def on_train_epoch_end(self):
        pass

class OwnAverage(lightning.Callback):
    def on_train_end(self, trainer, module):
        module.layers[0].weight.data += W + 1

model, callbacks, options, loading, ours, first = Regression(), [], dict(max_epochs=4), dict(), dict(), False
{lines}
if not IS_PLAIN:
    callbacks.insert(0 if first else len(callbacks), degan.lightning_callback(**ours))
quiet = dict(logger=False, enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False)
trainer = lightning.Trainer(accelerator="cpu", callbacks=callbacks, **quiet | options)
trainer.fit(model, DataLoader(TensorDataset(x, y), batch_size=4, shuffle=True, **loading))
save("final", model)
degan.score(dict(loss=y.flatten()))
"""

HUGGINGFACE = """
import peft, tokenizers, transformers

def tokenizer_of(*words):
    vocabulary = tokenizers.models.WordLevel({{word: number for number, word in enumerate(words)}}, words[0])
    return transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizers.Tokenizer(vocabulary), pad_token=words[0])

class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(cases)

class Trainer(transformers.Trainer):
    def training_step(self, model, inputs, *more):
        step(self.optimizer, inputs["input_ids"])
        return super().training_step(model, inputs, *more)

data = cases = [dict(input_ids=[number + 1, 1 + number % 3], labels=number % 2) for number in range(SAMPLES)]
sizes = dict(vocab_size=32, hidden_size=8, intermediate_size=8, num_hidden_layers=1, num_attention_heads=1)
model = transformers.BertForSequenceClassification(transformers.BertConfig(**sizes))
options, ours, given = dict(num_train_epochs=4), dict(), dict()
{lines}
quiet = dict(report_to="none", save_strategy="no", disable_tqdm=True, use_cpu=True)
arguments = transformers.TrainingArguments(HERE, per_device_train_batch_size=4, learning_rate=0.01, **quiet, **options)
callbacks = [] if IS_PLAIN else [degan.huggingface_callback(**ours)]
Trainer(model, arguments, train_dataset=data, eval_dataset=cases, callbacks=callbacks, **given).train()
save("final", model)
"""

ACCELERATE = """
import accelerate
accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2)
model = nn.Sequential(nn.Linear(4, 6), nn.Dropout(0.2), nn.Linear(6, 1))
optimiser = torch.optim.Adam(model.parameters(), lr=0.05)
schedule = torch.optim.lr_scheduler.LambdaLR(optimiser, lambda step: 0.9**step)
loader = DataLoader(TensorDataset(x, y), batch_size=4, shuffle=True)
{lines}
model, optimiser, loader, schedule = accelerator.prepare(model, optimiser, loader, schedule)
for epoch in range(4) if IS_PLAIN else degan.rounds(model, samples=SAMPLES, rounds=4, keep=[optimiser, schedule]):
    for inputs, targets in loader:
        step(optimiser, targets)
        with accelerator.accumulate(model):
            accelerator.backward((model(inputs) - targets).square().mean())
            optimiser.step()
            schedule.step()
            optimiser.zero_grad()
save("final", model)
"""

LATE = "bus.begin_with=1", "connect_timeout_s=0.5"
EMA = "callbacks = [EMAWeightAveraging(decay=0.8)]"
SWA = "callbacks = [StochasticWeightAveraging(0.01, swa_epoch_start=2, annealing_epochs=3)]"
LORA = "model = peft.get_peft_model(model, peft.LoraConfig(task_type='SEQ_CLS', r=2, lora_dropout=0.1))"
# By name: the script, its lines, and the number of rounds.
CASES = {
    "ema": (LIGHTNING, EMA, 4),
    "ema-after-degan-by-steps": (LIGHTNING, f"{EMA}; first = True; ours = dict(steps=5)", 4),
    "swa": (LIGHTNING, SWA, 4),
    # Without `zero_grad`, Lightning's epoch for the statistics applies the last gradients again.
    "swa-after-degan-with-batchnorm": (
        LIGHTNING,
        f"{SWA}; first = True; model = Regression(nn.BatchNorm1d); Regression.on_train_epoch_end = nn.Module.zero_grad",
        5,
    ),
    "gan": (LIGHTNING, "model = Gan()", 4),
    "gan-by-steps": (LIGHTNING, "model = Gan(); ours = dict(steps=5)", 4),
    "own-generator": (LIGHTNING, "loading = dict(generator=torch.Generator().manual_seed(1))", 4),
    "plateau": (LIGHTNING, "model = Plateau()", 4),
    "huggingface-by-steps": (HUGGINGFACE, "ours = dict(steps=3)", 7),
    "huggingface-evaluating": (HUGGINGFACE, "options['eval_strategy'] = 'epoch'", 4),
    "huggingface-stream": (
        HUGGINGFACE,
        "data = Stream(); options = dict(max_steps=12); ours = dict(steps=3, samples=20)",
        4,
    ),
    "lora-accumulating": (HUGGINGFACE, f"{LORA}; options['gradient_accumulation_steps'] = 2; ours = dict(steps=2)", 6),
    "accelerate": (ACCELERATE, "", 4),
    "accelerate-seedable": (ACCELERATE, "accelerator.dataloader_config.use_seedable_sampler = True", 4),
    "within-epochs": (LIGHTNING, "ours = dict(steps=3)", 7),
}


@pytest.fixture(scope="module", autouse=True)
def fork_server_with_the_libraries():
    """Workers fork from a server of this module, which saves each of them the seconds of the imports."""
    libraries = f"{PACKAGE}, peft, transformers.trainer" if importlib.util.find_spec("peft") else PACKAGE
    serve = f"import sys, {libraries}; from tests.support import forks; "
    serve += "forks.serve(sys.argv[1], int(sys.argv[2]))"
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as owner, pytest.MonkeyPatch.context() as patch:
        path = Path(tempfile.mkdtemp(prefix="degan-forks-")) / "socket"
        command = [sys.executable, "-c", serve, str(path), str(owner.pid)]
        subprocess.run(command, cwd=Path(forks.__file__).parents[2], check=True, start_new_session=True, timeout=300)
        patch.setenv(forks.SOCKET, str(path))
        try:
            yield
        finally:
            owner.kill()


@pytest.fixture
def sites(tmp_path, redis_url):
    made = []

    def make(workers, script, lines, *overrides):
        made.append(Sites(tmp_path / str(len(made)), redis_url, workers, *overrides))
        made[-1].script.write_text(COMMON + script.format(lines=lines))
        return made[-1]

    yield make
    for one in made:
        one.close()


def train(run: Sites, *words: str, code: int = 0) -> str:
    """Run all workers; returns their output."""
    codes = run.train(*words)
    text = "".join(one.text for one in run.started[-run.workers :])
    assert codes == [code] * run.workers, text
    return text


def steps_of(run: Sites, worker: int = 0) -> list[list]:
    """The pass, the learning rate and the cases of each training batch."""
    path = run.folder / f"steps-{worker}"
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def join_late(run: Sites) -> str:
    """Start the second worker during the third pass; returns its output."""
    (hold := run.folder / "hold-2").touch()
    first = run.start(0)
    wait_for(lambda: "[2, " in "".join(path.read_text() for path in run.folder.glob("steps-0")), "the third pass")
    late = run.start(1)
    late.until("waiting")
    hold.unlink()
    assert (first.end(), late.end()) == (0, 0), late.text
    return late.text


def assert_stored(run: Sites, worker: int = 0) -> None:
    final = run.saved("final", worker)
    stored = load_file(max(run.run.glob(f"w{worker}/checkpoints/0*")) / "model.safetensors")
    assert_equal({name: final[name.removeprefix("classifier.")] for name in stored}, stored)


@pytest.mark.parametrize(
    "case", release_except(CASES, "ema", "ema-after-degan-by-steps", "gan-by-steps", "huggingface-by-steps")
)
def test_one_worker_that_is_killed_in_each_pass_ends_as_the_trainer_without_degan(sites, case):
    script, lines, rounds = CASES[case]
    plain, run = sites(1, script, lines), sites(1, script, lines)
    plain.train_plainly()
    for index in range(1, rounds):
        (run.folder / f"kill-{index}").touch()
        train(run, "--resume", "latest", code=-signal.SIGKILL)
    text = train(run, "--resume", "latest")

    assert [one[1:] for one in steps_of(run)] == [one[1:] for one in steps_of(plain)]
    assert steps_of(run)[-1][0] == rounds - 1 and "unchanged" not in text
    assert_equal(run.saved("final"), plain.saved("final"))
    assert_stored(run)


def train_with_a_kill(run: Sites, index: int) -> str:
    """Returns the output after the resume."""
    (run.folder / f"kill-{index}").touch()
    train(run, "--resume", "latest", code=-signal.SIGKILL)
    return train(run, "--resume", "latest")


@pytest.mark.parametrize(
    ("lines", "passes"),
    [
        ("ours = dict(steps=2); options['accumulate_grad_batches'] = 2", [4, 3, 3, 4, 3, 3]),
        ("model = Gan(); ours = dict(steps=8); options = dict(max_steps=32)", [4, 4, 4, 4]),
        at_release(
            "ours = dict(steps=2); options['limit_train_batches'] = 3; model = Regression(interval='step')", [2] * 6
        ),
    ],
    ids=["accumulating", "gan-with-max-steps", "limited"],
)
def test_lightning_resumes_within_an_epoch_with_its_steps_and_rates(sites, lines, passes):
    plain, run = sites(1, LIGHTNING, lines), sites(1, LIGHTNING, lines)
    plain.train_plainly()
    train_with_a_kill(run, 2)

    assert [one[1:] for one in steps_of(run)] == [one[1:] for one in steps_of(plain)]
    assert [one[0] for one in steps_of(run)] == [index for index, count in enumerate(passes) for _ in range(count)]


# The loss is the global step, so the first epoch is the best.
STATEFUL = """
class Tuned(Plateau):
    backbone = property(lambda self: self.layers[0])
    def configure_optimizers(self):
        return torch.optim.SGD(self.layers[3].parameters(), lr=0.05, momentum=0.5)

class Counter(lightning.Callback):
    def __init__(self): self.counts = [0, 0, 0]
    def state_dict(self): return dict(counts=self.counts)
    def load_state_dict(self, state): self.counts = state["counts"]
    def on_train_epoch_start(self, *given): self.counts[0] += 1
    def on_train_batch_end(self, *given): self.counts[1] += 1
    def on_train_epoch_end(self, *given): self.counts[2] += 1

class Unsaved(lightning.Callback):
    def state_dict(self): return dict(lock=object())
    def on_fit_end(self, trainer, module):
        rates = [group["lr"] for group in trainer.optimizers[0].param_groups]
        kept = sorted(map(float, best.best_k_models.values()))
        is_there = all(map(os.path.exists, best.best_k_models))
        is_trained = module.backbone.weight.requires_grad
        with open(f"{HERE}/state-{W}", "w") as file:
            json.dump([counter.counts, rates, is_trained, stop.wait_count, kept, is_there], file)

model, counter, stop = Tuned(), Counter(), EarlyStopping("loss", patience=9)
# A new folder in each start, as by default.
best = ModelCheckpoint(f"{HERE}/best-{os.getpid()}", monitor="loss", save_top_k=3)
callbacks, first = [BackboneFinetuning(1), stop, best, counter, Unsaved()], True
options["enable_checkpointing"], ours = True, dict(trained=model.backbone)
"""


def state_of(run: Sites, worker: int = 0) -> list:
    return json.loads((run.folder / f"state-{worker}").read_text())


@pytest.mark.parametrize(("steps", "killed"), [(None, 2), (4, 3)], ids=["epochs", "steps"])
def test_the_state_of_lightnings_callbacks_resumes(sites, steps, killed):
    run = sites(1, LIGHTNING, f"{STATEFUL}ours['steps'] = {steps}")
    text = train_with_a_kill(run, killed)

    assert state_of(run) == [[4, 20, 4], [0.05, pytest.approx(0.02)], True, 3, [5, 10, 15], True]
    assert "will not restore your Unsaved" in text and "has missed" not in text
    assert_stored(run)


@pytest.mark.release
def test_a_late_site_unfreezes_the_backbone_that_the_others_train(sites):
    run = sites(2, LIGHTNING, f"{STATEFUL}options['max_epochs'] = 8", *LATE)
    join_late(run)
    assert state_of(run, 1)[1:3] == state_of(run, 0)[1:3] == [[0.05, 0.05], True]


def test_a_lightning_run_of_0_3_0_resumes_with_its_ema(sites):
    """That release has written the checkpoint within the second epoch, and the rates of its whole run."""
    released = Path(__file__).parents[3] / "golden" / "lightning"
    run = sites(1, LIGHTNING, "", "name=released", "run.keep_checkpoints=9")
    shutil.copytree(released, run.folder, dirs_exist_ok=True)
    shutil.copy(released / "train.txt", run.script)
    text = train(run, "--resume", "latest")

    expected, found = (json.loads((run.folder / name).read_text()) for name in ("whole.json", "resumed.json"))
    assert found == expected[8:] and "warning" not in text.replace("Warning", "")


def test_under_a_secure_sum_the_first_epoch_has_a_secret_order_also_with_prefetching(sites):
    lines = "rounds.WorkerRounds.has_secret_seed = property(lambda self: True, lambda self, value: None)\n"
    lines += "loading, options = dict(num_workers=1, multiprocessing_context='fork'), dict(max_epochs=1)"
    runs = [sites(1, LIGHTNING, lines) for _ in range(2)]
    for run in runs:
        train(run)
    orders = [[case for _, _, cases in steps_of(run) for case in cases] for run in runs]
    assert orders[0] != orders[1] and sorted(orders[0]) == sorted(orders[1])


WITNESS = """
class Witness(EMAWeightAveraging):
    def on_train_batch_end(self, trainer, module, *batch):
        super().on_train_batch_end(trainer, module, *batch)
        save("average", self._average_model.module)
"""


@pytest.mark.costly
@pytest.mark.parametrize("first", [False, True])
def test_two_sites_end_with_the_weighted_mean_of_their_emas_and_their_tests_count(sites, first):
    frozen = "model.layers[3].requires_grad_(False)"
    run = sites(2, LIGHTNING, f"{WITNESS}callbacks = [Witness(decay=0.7)]; first = {first}; {frozen}")
    assert "not recorded" not in train(run)

    averages = run.saved("average", 0), run.saved("average", 1)
    torch.testing.assert_close(
        run.saved("final"), {name: (20 * one + 28 * averages[1][name]) / 48 for name, one in averages[0].items()}
    )
    assert_equal(run.saved("final", 0), run.saved("final", 1))
    assert_stored(run)


@pytest.mark.costly
@pytest.mark.parametrize(
    ("lines", "mode", "warning"),
    [
        (f"{SWA}; model = Regression(nn.BatchNorm1d)", "federated", ""),
        at_release(f"{EMA}; first = True", "partial_exchange", ""),
        ("callbacks = [OwnAverage()]", "federated", "on_train_end"),
        at_release("callbacks = [OwnAverage()]; first = True", "federated", "on_train_end"),
    ],
    ids=["swa", "partial-exchange", "own", "own-after-degan"],
)
def test_all_sites_end_with_the_stored_model_whatever_a_callback_averages(sites, lines, mode, warning):
    run = sites(2, LIGHTNING, lines, f"mode.name={mode}")
    text = train(run)

    assert warning in text and "not recorded" not in text
    assert_equal(run.saved("final", 0), run.saved("final", 1))
    assert_stored(run, 1)


@pytest.mark.release
def test_an_average_that_the_mode_would_overshoot_is_refused(sites):
    run = sites(2, LIGHTNING, EMA, "mode.name=diloco")
    assert "mode.name" in train(run, code=2) and not steps_of(run)


@pytest.mark.costly
def test_a_finished_run_with_an_ema_keeps_its_model_and_continues_from_the_trained_weights(sites):
    plain, run = sites(1, LIGHTNING, EMA), sites(1, LIGHTNING, EMA)
    plain.train_plainly()
    for steps in 2, 2, 4:
        train(run, "--resume", "latest", "--set", f"run.steps={steps}")
        assert_stored(run)
    assert_equal(run.saved("final"), plain.saved("final"))


@pytest.mark.parametrize(
    ("script", "lines"),
    [
        at_release(LIGHTNING, "options = dict(max_epochs=8); model = Regression(frequency=2)"),
        at_release(
            LIGHTNING, "options = dict(max_steps=24); ours = dict(steps=3); model = Regression(interval='step')"
        ),
        at_release(LIGHTNING, "options = dict(max_epochs=8); model = Gan()"),
        at_release(LIGHTNING, f"options = dict(max_epochs=8); {SWA}"),
        at_release(HUGGINGFACE, "options = dict(num_train_epochs=8)"),
        (HUGGINGFACE, "options = dict(max_steps=24, warmup_steps=4); ours = dict(steps=3)"),
    ],
    ids=["lightning", "lightning-by-steps", "gan", "swa", "huggingface", "huggingface-by-steps"],
)
def test_a_late_site_trains_at_the_rates_that_it_would_have_had_from_the_start(sites, script, lines):
    punctual = sites(2, script, lines)
    train(punctual)
    run = sites(2, script, lines, *LATE)
    assert "missed rounds" not in join_late(run)

    rates = [one[:2] for one in steps_of(run, 1)]
    expected = [one[:2] for one in steps_of(punctual, 1) if one[0] >= rates[0][0]]
    assert rates[0][0] >= 3 and [index for index, _ in rates] == [index for index, _ in expected]
    assert [rate for _, rate in rates] == pytest.approx([rate for _, rate in expected])
    assert_equal(run.saved("final", 0), run.saved("final", 1))


@pytest.mark.release
def test_a_checkpoint_that_lightning_saves_after_its_validation_has_the_joint_model(sites):
    lines = "model, options['enable_checkpointing'] = Plateau(), True\n"
    lines += "callbacks = [ModelCheckpoint(f'{HERE}/saved{W}', 'last', save_on_train_epoch_end=False)]"
    run = sites(2, LIGHTNING, lines)
    train(run)
    for worker in (0, 1):
        saved = torch.load(run.folder / f"saved{worker}/last.ckpt", weights_only=False)
        assert_equal(dict(saved["state_dict"]), run.saved("final"))


def test_two_sites_share_the_adapters_of_a_peft_model(sites):
    run = sites(2, HUGGINGFACE, LORA)
    train(run)
    assert_equal(run.saved("final", 0), run.saved("final", 1))
    assert_stored(run)


@pytest.mark.release
def test_a_late_site_corrects_a_scheduler_that_its_module_steps_with_each_batch(sites):
    run = sites(2, LIGHTNING, "options = dict(max_epochs=8); model = GanWithBatchSchedule()", *LATE)
    assert "wrong position during this site's first pass" in join_late(run)
    assert steps_of(run, 1)[-1][1] == pytest.approx(0.05 * 0.9 ** (8 * 7 - 1))


CLASSES = "model.config.id2label = dict(enumerate([['cat', 'dog'], ['dog', 'cat']][W]))"
WORDS = "tokenizer = tokenizer_of('pad', *['ab', 'ba'][W])"


@pytest.mark.parametrize(
    ("script", "lines", "name"),
    [
        at_release(HUGGINGFACE, CLASSES, "id2label"),
        at_release(HUGGINGFACE, f"{CLASSES}; {LORA}", "id2label"),
        (HUGGINGFACE, f"{WORDS}; given = dict(processing_class=tokenizer)", "vocabulary"),
        at_release(
            HUGGINGFACE,
            f"{WORDS}; given = dict(data_collator=transformers.DataCollatorWithPadding(tokenizer))",
            "vocab",
        ),
        at_release(LIGHTNING, "ours = dict(labels=dict(grades=['low', 'high'][:: 1 - 2 * W]))", "grades"),
    ],
    ids=["classes", "peft", "tokenizer", "collator", "lightning"],
)
def test_sites_whose_indices_mean_different_things_are_refused(sites, script, lines, name):
    run = sites(2, script, lines, "connect_timeout_s=20")
    workers = [run.start(0), run.start(1)]
    wait_for(lambda: not all(one.is_alive for one in workers), "a refusal")

    text = "".join(one.text for one in workers)
    assert f"labels['{name}" in text and "another order" in text and not steps_of(run, 1)


@pytest.mark.release
@pytest.mark.parametrize(
    ("lines", "settings"),
    [
        (f"{CLASSES}; ours = dict(labels=['same', 'meaning'])", []),
        (
            f"{CLASSES}; {WORDS}; given = dict(processing_class=tokenizer)",
            ["keep_local=[model.classifier, '*word_emb*']"],
        ),
    ],
    ids=["declared", "local"],
)
def test_names_may_differ_if_the_script_declares_others_or_their_layer_is_local(sites, lines, settings):
    train(sites(2, HUGGINGFACE, lines, *settings))


def test_a_declared_ema_is_shared_and_a_hook_may_copy_it_into_the_model(sites):
    lines = """
import copy
average = copy.deepcopy(model.layers).requires_grad_(False)
class Ema(lightning.Callback):
    def on_train_batch_end(self, *batch):
        for mean, one in zip(average.parameters(), model.layers.parameters()):
            mean.lerp_(one.detach(), 0.2)
    def on_train_end(self, *_):
        model.layers.load_state_dict(average.state_dict())
callbacks, ours = [Ema()], dict(ema=average)
"""
    run = sites(2, LIGHTNING, lines)
    assert "not recorded" not in train(run)

    stored = load_file(run.run / "w0" / "checkpoints" / "000004" / "model.safetensors")
    assert_equal(run.saved("final", 0), run.saved("final", 1))
    assert torch.equal(run.saved("final")["layers.0.weight"], stored["ema.0.weight"])


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(
    ("script", "state"),
    [
        (LIGHTNING, "lightning_hooks._Progress.state_dict = lambda self: dict(total=dict(), current=dict())"),
        (HUGGINGFACE, "huggingface_hooks._GlobalStep.state_dict = lambda self: dict(global_step=3)"),
    ],
    ids=["lightning", "huggingface"],
)
def test_a_checkpoint_without_a_position_continues_at_its_step(sites, script, state):
    lines = "from degan.features.script import huggingface_hooks, lightning_hooks\nours = dict(steps=3)\n"
    plain, run = sites(1, script, lines), sites(1, script, f"{lines}if os.path.exists(HERE + '/kill-1'): {state}")
    plain.train_plainly()
    (run.folder / "kill-1").touch()
    train(run, code=-signal.SIGKILL)
    train(run, "--resume", "latest")
    assert [one[1] for one in steps_of(run)] == [one[1] for one in steps_of(plain)]


@pytest.mark.release
def test_a_trainer_with_an_ema_gets_a_verdict(sites):
    run = sites(2, LIGHTNING, EMA, "run.baseline=true")
    train(run)
    assert records.read(run.run / "w0").overall is not None


@pytest.mark.release
def test_two_ranks_resume_and_end_with_one_ema(sites):
    lines = f"""{EMA}; ours = dict(steps=3); options |= dict(devices=2, strategy="ddp")
if os.environ["RANK"] == "1": step = save = lambda *given: None"""
    whole, stopped = (sites(1, LIGHTNING, lines, "script.ranks=2") for _ in range(2))
    train(whole)
    train(stopped, "--set", "run.steps=2")
    train(stopped, "--resume", "latest")
    assert_equal(stopped.saved("final"), whole.saved("final"))


CARRY = """
ours = dict(carry=True)
def step(optimiser, cases, step=step, saved=set()):
    if (index := rounds.current().index) not in saved:
        saved.add(index)
        state = optimiser.state_dict()["state"]
        tensors = {f"{key}.{name}": one.clone() for key in state for name, one in state[key].items()}
        save_file(tensors, f"{HERE}/state{index}-{W}-0")
    step(optimiser, cases)
"""


@pytest.mark.release
@pytest.mark.parametrize(
    ("script", "epochs"), [(LIGHTNING, "max_epochs"), (HUGGINGFACE, "num_train_epochs")], ids=["lightning", "hugging"]
)
def test_a_late_site_carries_the_state_of_the_trainers_optimiser(sites, script, epochs):
    run = sites(2, script, f"options = dict({epochs}=8){CARRY}", *LATE)
    join_late(run)

    first = f"state{steps_of(run, 1)[0][0]}"
    assert run.saved(first, 1)
    assert_equal(run.saved(first, 1), run.saved(first, 0))


# Each training batch takes 25 s at worker 0, and 50 s at worker 1.
CLOCK = """
now, timeless_step = [0.0], step
def step(optimiser, cases):
    timeless_step(optimiser, cases)
    now[0] += 25 * (W + 1)
from degan.features.script.clock import Clock
Clock.__init__.__defaults__ = (lambda: now[0],)
def following(optimiser, *unused):
    return torch.optim.lr_scheduler.LambdaLR(optimiser, lambda _: 1 - degan.progress())
ours = dict(seconds=100, rounds=6)
"""
CLOCKED = {
    "lightning": (
        LIGHTNING,
        CLOCK + "ExponentialLR = following; model = Regression(interval='step'); options = dict(max_epochs=-1)",
    ),
    "huggingface": (
        HUGGINGFACE,
        CLOCK + "own = torch.optim.SGD(model.parameters(), lr=0.05); given = dict(optimizers=(own, following(own)))\n"
        "options = dict(max_steps=10**9)",
    ),
}


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("case", CLOCKED)
def test_a_trainer_by_the_clock_follows_the_progress_through_a_kill(sites, case):
    run = sites(1, *CLOCKED[case], "run.checkpoint_every=1")
    (run.folder / "kill-3").touch()
    train(run, code=-signal.SIGKILL)
    assert "warning" not in train(run, "--resume", "latest")

    passes, rates, cases = zip(*steps_of(run), strict=True)
    assert list(passes) == [done // 4 for done in range(24)]
    # A Trainer steps its scheduler before the callback counts the step.
    assert rates == pytest.approx([0.05 * (1 - max(0, done - 1) / 24) for done in range(24)])
    assert len({str(one) for one in cases[10:15]}) == 5
    assert_stored(run)


@pytest.mark.costly
@pytest.mark.parametrize("case", CLOCKED)
def test_a_late_trainer_by_the_clock_begins_at_the_runs_rate(sites, case):
    run = sites(2, *CLOCKED[case], *LATE)
    join_late(run)

    index, rate, _ = steps_of(run, 1)[0]
    assert index > 2 and rate == pytest.approx(0.05 * (1 - index / 6)) and len(steps_of(run, 1)) == 2 * (6 - index)
    assert_equal(run.saved("final", 0), run.saved("final", 1))


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize(("script", "lines"), [*CLOCKED.values(), (LIGHTNING, ""), (HUGGINGFACE, "")], ids=range(4))
def test_trainers_end_alike_in_a_stream_with_and_without_a_clock(sites, script, lines):
    run = sites(2, script, lines, "mode.name=streaming_diloco")
    train(run)
    assert_equal(run.saved("final", 0), run.saved("final", 1))
    assert_stored(run, 1)


def test_a_trainer_by_the_clock_warns_of_its_own_schedule_and_limit(sites):
    run = sites(1, HUGGINGFACE, CLOCK + "options = dict(max_steps=6)")
    text = train(run)
    assert "degan.progress()" in text and "limit" in text and len(steps_of(run)) == 6


@pytest.mark.costly(in_ci=1)
@pytest.mark.parametrize("ours", ["dict()", "dict(steps=4)"])
def test_the_progress_of_a_trainer_without_a_clock_grows_with_each_step(sites, ours):
    lines = f"ours = {ours}; step = lambda optimiser, cases: print('progress', degan.progress())"
    progress = re.findall(r"progress (\S+)", train(sites(1, HUGGINGFACE, lines)))
    assert list(map(float, progress)) == pytest.approx([done / 20 for done in range(20)])
