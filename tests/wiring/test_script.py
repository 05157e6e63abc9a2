"""A script at two clinics, through a Trainer's callback: the weights of the sites, the scores, and the saved models.

A process has one script, so here each thread stands in for a process, also for the runs without peers.
"""

import contextlib
import contextvars
import functools
import io
import os
import sys
import threading
from types import SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import degan
import degan.settings
from degan.assemble import assemble
from degan.core.job.console import Console
from degan.core.job.incarnation import Incarnation
from degan.core.job.process.signals import Signals, ThreadSignals
from degan.core.runtime import connect
from degan.features.script import environment, rounds, site
from degan.features.script.starting import StartupLock
from degan.features.verdict import records as verdict
from degan.metrics.difference_intervals import mean_difference_interval
from degan.settings import code_option
from tests.support import clinics
from tests.support.fleets import in_threads
from tests.support.memory_bus import MemoryHub
from tests.wiring import plain

SITES = clinics.CLINICS[1:3]
EPOCHS = 5
# The second site gives its weight itself.
SAMPLES = 15
JOINT = plain.federated([one.train for one in SITES], EPOCHS, sizes=[len(SITES[0].train.labels), SAMPLES])[-1]
each_site = pytest.mark.parametrize("number", range(len(SITES)))


def script(clinic):
    """One step in each epoch, accumulated over batches of unequal size, with the events of a Hugging Face Trainer."""

    class Network(nn.Sequential):
        pass

    is_first, model = clinic is SITES[0], Network(*plain.network())
    if not is_first:
        # The run begins with the first site's weights, and so does each lone model.
        nn.init.zeros_(model[1].weight)
    optimiser = torch.optim.SGD(model.parameters(), lr=plain.LR)
    data = TensorDataset(clinic.train.samples, torch.from_numpy(clinic.train.labels))
    parts = {"model": model, "train_dataloader": DataLoader(data, batch_size=5), "optimizer": optimiser}
    parts["lr_scheduler"] = torch.optim.lr_scheduler.ConstantLR(optimiser, 1.0)
    arguments = SimpleNamespace(fsdp=None, deepspeed=None, load_best_model_at_end=False, max_steps=-1)
    arguments.gradient_accumulation_steps = len(parts["train_dataloader"])
    state = SimpleNamespace(global_step=0, num_train_epochs=EPOCHS, max_steps=EPOCHS)
    control = SimpleNamespace(should_training_stop=False, should_evaluate=False)
    callback = degan.huggingface_callback(samples=None if is_first else SAMPLES, labels=False)

    def fire(*events):
        for event in events:
            getattr(callback, f"on_{event}")(arguments, state, control, **parts)

    def score(part):
        logits, labels = model(part.samples), torch.from_numpy(part.labels)
        if is_first:
            degan.score(logits, labels, "loss", patients=part.patients)
        else:
            degan.score({"loss": F.cross_entropy(logits, labels, reduction="none")}, patients=part.patients)

    fire("train_begin")
    while not control.should_training_stop:
        fire("epoch_begin", "step_begin")
        optimiser.zero_grad()
        for samples, labels in parts["train_dataloader"]:
            (F.cross_entropy(model(samples), labels, reduction="sum") / len(data)).backward()
        optimiser.step()
        state.global_step += 1
        fire("step_end")
        score(clinic.val)
        fire("epoch_end")
    fire("train_end")
    score(clinic.test)


class PerProcess:
    """Stands in for the globals of a process: each thread that has called `begin` has its own, as its children do."""

    current: contextvars.ContextVar = contextvars.ContextVar("process")

    @classmethod
    def begin(cls, clinic):
        cls.current.set({"clinic": clinic, "loop": None, "site": None})

    def __getattr__(self, name):
        return self.current.get()[name]

    def __setattr__(self, name, value):
        self.current.get()[name] = value


def child_thread(target, **options):
    return threading.Thread(target=functools.partial(contextvars.copy_context().run, target), **options)


def rerun(command, ranks, variables, cwd, lock=threading.Lock()):  # noqa: B008
    def run():
        PerProcess.begin(PerProcess().clinic)
        with pytest.raises(site.StopScript):
            script(PerProcess().clinic)

    with lock, pytest.MonkeyPatch.context() as patch:
        patch.delenv(environment.WORKER_PID)
        patch.setenv(environment.WITHOUT_PEERS, variables[environment.WITHOUT_PEERS])
        contextvars.copy_context().run(run)
    return [SimpleNamespace(pid=None, poll=lambda: 0, wait=lambda: 0)]


def run_sites(folder, more_overrides=(), begin=lambda number: None):
    """Run the script at both sites; each site's thread calls `begin` first."""
    hub = MemoryHub()
    (file := folder / "train.py").touch()
    overrides = [
        "peers=[redis://localhost:1, redis://localhost:1]",
        "run.personal=true",
        "bus.begin_with=2",
        f"run.steps={EPOCHS}",
        *more_overrides,
    ]
    settings = degan.settings.load(None, overrides, code=code_option.as_script(str(file)))
    # The runs without peers change the environment, which a script reads until its loop begins.
    ended = threading.Barrier(len(SITES), timeout=60)

    def worker(number):
        begin(number)
        PerProcess.begin(SITES[number])
        home, console = folder / f"run/w{number}", Console(stream=io.StringIO())
        console.adopt(home)
        first = Incarnation(settings, number, assemble, home.parent, ThreadSignals(Signals()), console)
        site.install(own := site.ScriptSite(first, [str(file)], StartupLock(home)))
        script(SITES[number])
        ended.wait()
        return own.exit(None)

    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv(environment.WORKER_PID, str(os.getpid()))
        patch.setitem(sys.modules, "transformers", SimpleNamespace(TrainerCallback=object))
        patch.setattr(
            connect, "RedisBus", lambda worker, peers, incarnation, **more: hub.bus(worker, peers, incarnation)
        )
        patch.setattr(rounds, "_Process", PerProcess())
        patch.setattr(site, "_Process", PerProcess())
        patch.setattr(site, "threading", SimpleNamespace(Lock=threading.Lock, Thread=child_thread))
        patch.setattr(environment, "start_ranks", rerun)
        patch.setattr(os, "killpg", mock.Mock())
        patch.setattr("degan.features.script.verdict.removed_if_killed", contextlib.nullcontext)
        assert in_threads([functools.partial(worker, number) for number in range(len(SITES))]) == [0] * len(SITES)
    return degan.Run(folder / "run")


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return run_sites(tmp_path_factory.mktemp("script"))


def saved(run, number, model=None):
    return plain.weights_of(degan.load(run.folder, number, name=model, model=plain.network()))


@each_site
def test_a_callback_weighs_a_site_by_the_samples_of_its_dataset(run, number):
    plain.assert_close(saved(run, number), JOINT)


@each_site
def test_the_saved_lone_model_is_the_best_of_the_scripts_own_passes(run, number):
    train, valid, _ = SITES[number]
    history = [plain.descend(plain.START, train, steps) for steps in range(1, EPOCHS + 1)]
    best = int(np.argmin([plain.losses(weights, valid).mean() for weights in history]))
    plain.assert_close(saved(run, number, "alone"), history[best])
    assert verdict.read(run.folder / f"w{number}").best_batches == best + 1


@each_site
def test_the_verdict_compares_the_saved_models_over_the_named_patients(run, number):
    test, found = SITES[number].test, verdict.read(run.folder / f"w{number}")
    alone, together, personal = (
        plain.losses(saved(run, number, name), test).numpy() for name in ("alone", None, "personal")
    )
    low, high, _ = mean_difference_interval(alone[None], together[None], test.patients)
    overall = found.overall
    assert (overall.samples, overall.patients) == (len(test.labels), test.patient_count)
    expected = alone.mean(), together.mean(), low, high
    assert (overall.alone, overall.together, overall.low, overall.high) == pytest.approx(expected, abs=1e-4)
    assert (found.personal.gain.together, found.personal.joint) == pytest.approx(
        (personal.mean(), together.mean()), 1e-4
    )


def test_a_round_of_steps_counts_optimiser_steps_across_epochs_and_ends_with_its_weights(monkeypatch):
    """Rounds of three steps; a step has two batches, and an epoch seven. The Trainer takes one step too many."""
    monkeypatch.setitem(sys.modules, "transformers", SimpleNamespace(TrainerCallback=object))
    model, loader = nn.Linear(1, 1), DataLoader(range(13), batch_size=2)
    optimiser, callback = torch.optim.SGD(model.parameters()), degan.huggingface_callback(steps=3)
    trainer = mock.Mock(global_step=0, max_steps=9, num_train_epochs=3, should_training_stop=False)
    arguments = mock.Mock(fsdp=None, deepspeed=None, load_best_model_at_end=False, gradient_accumulation_steps=2)
    given = arguments, trainer, trainer
    parts = {"model": model, "train_dataloader": loader, "optimizer": optimiser, "lr_scheduler": optimiser}

    callback.on_train_begin(*given, **parts)
    nn.init.zeros_(model.bias)
    passes = []
    for batch in [*range(7), *range(7), *range(4)]:
        callback.on_step_begin(*given)
        if batch % 2 or batch == 6:
            passes.append(rounds.current().index)
            model.bias.data += 1
            trainer.global_step += 1
        callback.on_step_end(*given)
    callback.on_train_end(*given, **parts)
    rounds.forget()
    assert passes == [0, 0, 0, 1, 1, 1, 2, 2, 2, 3] and model.bias.item() == 9
