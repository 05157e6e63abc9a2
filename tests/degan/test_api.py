"""`degan.train` in a script: all workers in one process, own parts and callbacks, and lines for what does not fit."""

import itertools
import os
import sys
import threading
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import degan
import degan.settings
from degan import user_code
from degan.algorithms import Fraction, OnGraph
from degan.errors import UsageError
from degan.storage.runs import lock
from degan.storage.runs.lines import read_lines
from degan.trained.saved import Saved

POINTS = TensorDataset(torch.randn(200, 3), torch.arange(200) % 2)
RUN = {"steps": 6, "evaluate_every": 3, "evaluate_samples": 64, "snapshot_every": 3, "checkpoint_every": 3}
SETTINGS = {"peers": 2, "data": {"batch_size": 8}, "model": {"latent": 4}, "run": RUN}


@pytest.fixture(autouse=True)
def nothing_stays():
    yield
    user_code.give({})


def generator():
    return nn.Linear(4, 3)


def discriminator():
    return nn.Linear(3, 1)


@pytest.mark.costly
def test_a_gan_of_vectors_in_one_process_with_a_callback(tmp_path):
    points = []
    parts = {"generator": generator, "discriminator": discriminator, "data": POINTS}
    run = degan.train(SETTINGS, **parts, at_sync=points.append, out=tmp_path / "run", processes=False)
    assert sorted((point.worker, point.step) for point in points) == [(w, s) for w in (0, 1) for s in (0, 3, 6)]
    assert {*points[0].networks} == {"generator", "discriminator", "ema"}
    assert run.network()(torch.randn(5, 4)).shape == (5, 3)
    assert {line["step"] for line in run.metrics()} == {0, 3, 6}
    longer = {**SETTINGS, "run": {**RUN, "steps": 9}}
    run = degan.train(longer, **parts, out=tmp_path / "run", resume=True, processes=False)
    assert max(line["step"] for line in run.metrics()) == 9


@pytest.mark.slow
def test_a_second_start_of_a_folder_is_refused(tmp_path):
    parts = {"generator": generator, "discriminator": discriminator, "data": POINTS}
    with lock.held(tmp_path / "run", print), pytest.raises(UsageError, match=f"run is in use by process {os.getpid()}"):
        degan.train(SETTINGS, **parts, out=tmp_path / "run", processes=False)


@pytest.mark.slow
def test_a_conditional_gan_gives_samples_of_a_class(tmp_path):
    parts = {"generator": generator, "discriminator": discriminator, "data": POINTS}
    run = degan.train({**SETTINGS, "conditional": True}, **parts, out=tmp_path / "run", processes=False)
    network, latents = run.network(), torch.zeros(2, 4)
    assert network.classes == 2 and not torch.equal(*network(latents, torch.tensor([0, 1])))
    saved = Saved.load(run.folder, None)
    labels = torch.tensor([1, 1])
    assert torch.equal(saved.generate(latents, labels), network(latents, labels))


@pytest.mark.slow
def test_a_federated_classifier_of_own_data(tmp_path):
    settings = {"peers": 2, "data": {"batch_size": 8}, "mode": {"name": "federated", "fraction": 1.0}, "run": RUN}
    run = degan.train(settings, classifier=lambda: nn.Linear(3, 2), data=POINTS, out=tmp_path / "run", processes=False)
    assert run.network()(torch.randn(5, 3)).shape == (5, 2)
    assert any(line["metric"] == "accuracy" for line in run.metrics())


@pytest.mark.parametrize(
    ("settings", "parts", "line"),
    [
        (SETTINGS, {"generator": generator}, "a GAN needs both networks"),
        (SETTINGS, {"generator": 1, "discriminator": 1, "classifier": 1}, "a run trains a GAN or a classifier"),
        ({"run": {"step": 5}, "data": {}}, {"classifier": generator, "data": POINTS}, "run.step: unknown key"),
        (SETTINGS, {"generator": generator, "discriminator": discriminator, "loss": abs}, "loss= is for a model"),
        ("nosuch", {}, "no experiment file nosuch"),
        (SETTINGS, {"classifier": lambda: None, "data": POINTS}, "classifier, dataset: the workers' processes import"),
    ],
)
def test_what_does_not_fit_is_a_line_before_anything_starts(settings, parts, line, tmp_path, monkeypatch):
    # The caller is a script.
    monkeypatch.setattr(sys.modules["__main__"], "__file__", __file__, raising=False)
    with pytest.raises(UsageError, match=line):
        degan.train(settings, **parts, out=tmp_path / "run")
    assert not (tmp_path / "run").exists()


class Stop(BaseException):
    """An end that is no `Exception`, as some libraries have."""


def once(worker, ending):
    """A callback that raises in one worker, after step 0."""

    def at_sync(point):
        if point.step and point.worker == worker:
            raise ending

    return at_sync


class Ending(nn.Linear):
    """A discriminator that ends the process in its first training step."""

    def forward(self, samples):
        if torch.is_grad_enabled():
            raise SystemExit
        return super().forward(samples)


@pytest.mark.slow
@pytest.mark.costly(in_ci=2)
@pytest.mark.parametrize(
    ("changed", "line"),
    [
        ({"at_sync": once(0, ArithmeticError("no"))}, "worker 0 ended with the code 2.*ArithmeticError: no"),
        ({"at_sync": once(1, SystemExit(0))}, "worker 1 ended with the code 2.*at_sync fails: SystemExit: 0"),
        ({"at_sync": once(1, KeyboardInterrupt())}, "worker 1 ended with the code 1.*KeyboardInterrupt.*your code has"),
        ({"at_sync": once(1, Stop("now"))}, "worker 1 ended with the code 2.*at_sync fails: Stop: now"),
        ({"discriminator": lambda: Ending(3, 1)}, "ended with the code 2.*test_api.py, line [0-9]+: SystemExit"),
        ({"data": 5}, "ended with the code 2.*your dataset is a int; expected"),
    ],
)
def test_a_worker_that_fails_ends_the_run_with_its_lines(changed, line, tmp_path):
    parts = {"generator": generator, "discriminator": discriminator, "data": POINTS, **changed}
    with pytest.raises(degan.RunError, match=f"(?s){line}"):
        degan.train(SETTINGS, **parts, out=tmp_path / "run", processes=False)


@pytest.mark.slow
def test_a_worker_that_fails_before_the_others_are_there_ends_the_run(tmp_path, monkeypatch):
    def main(words, origin):
        # One worker fails while the other waits for it, or has ended by itself without a step.
        if words[0] == "1":
            raise TypeError("a defect")
        return forever.wait()

    forever, parts = threading.Event(), {"generator": generator, "discriminator": discriminator, "data": POINTS}
    monkeypatch.setattr("degan.worker.__main__.main", main)
    monkeypatch.setattr("degan.worker.in_process.CANCEL_S", 0.01)
    with pytest.raises(degan.RunError, match="(?s)worker 1 failed:.*TypeError: a defect"):
        degan.train(SETTINGS, **parts, out=tmp_path / "run", processes=False)
    forever.set()
    monkeypatch.setattr("degan.worker.__main__.main", lambda words, origin: 0)
    for how in ({"processes": False}, {"worker": 0}):
        with pytest.raises(degan.RunError, match="worker . ended before its first step"):
            degan.train(SETTINGS, **parts, out=tmp_path / "run", **how)


def test_the_error_of_processes_has_the_first_failure_and_the_last(tmp_path, monkeypatch):
    # Worker 1 is killed before worker 0 has seen it, so worker 0 waits in vain.
    said = {"w1": "my last line", "w0": "worker 0 waited 30 s for worker 1, which did not come"}

    def run(plan, voice, command):
        for name, line in said.items():
            (tmp_path / "run" / name / "log.txt").write_text(f"{line}\n")
        voice.log_to(tmp_path / "run" / "log.txt")
        voice.record("started")
        voice.record("lost", 1)
        voice.record("failed", 0, "worker 0 failed (exit code 2)")
        return 2

    for number in range(3):
        (tmp_path / "run" / f"w{number}").mkdir(parents=True)
    (tmp_path / "run" / "w2" / "log.txt").write_text("of an earlier run\n")
    (tmp_path / "run" / "events.jsonl").write_text('{"event": "lost", "worker": 2}\n')
    monkeypatch.setattr("launch.local.run.run", run)
    with pytest.raises(degan.RunError, match="log.txt says why\nmy last line\nworker 0 waited 30 s") as failure:
        degan.train({"peers": 2}, generator=generator, discriminator=discriminator, data=POINTS, out=tmp_path / "run")
    assert "earlier" not in str(failure.value)


@pytest.mark.slow
def test_workers_whose_own_networks_start_differently_do_not_begin(tmp_path):
    numbers = itertools.count()

    def other_each_time():
        network = nn.Linear(4, 3)
        nn.init.constant_(network.weight, next(numbers))
        return network

    parts = {"generator": other_each_time, "discriminator": discriminator, "data": POINTS}
    with pytest.raises(degan.RunError, match="(?s)have different experiments: model .sum of the first weights."):
        degan.train(SETTINGS, **parts, out=tmp_path / "run", processes=False)


class Slower(OnGraph):
    """Moves a part of the way to the mean of the neighbours."""

    beta: Fraction = 0.9

    def start(self):
        self.steps = 0

    def step(self):
        self.train()
        self.steps += 1
        self.model = self.beta * self.exchange(model=self.model).mean("model") + (1 - self.beta) * self.model
        self.note(beta=self.beta)


DIGITS = {
    "peers": 2,
    "data": {"name": "digits", "batch_size": 8},
    "classifier": {"name": "mlp", "hidden": 4, "image_size": 8},
    "run": {"steps": 2, "log_every": 1, "evaluate_every": 0, "snapshot_every": 0},
}


@pytest.mark.slow
@pytest.mark.parametrize("where", ["file", "function"])
def test_an_algorithm_of_a_script(where, tmp_path):
    class Half(Slower):
        beta = 0.5

    algorithm = Slower if where == "file" else Half
    settings = {**DIGITS, "mode": {"beta": 0.25} if where == "file" else {}}
    run = degan.train(settings, algorithm=algorithm, out=tmp_path / "run", processes=False)
    lines = read_lines(run.folder / "w1" / "stats.jsonl")
    assert [line["beta"] for line in lines] == [0.25 if where == "file" else 0.5] * 2
    assert "class Slower(OnGraph):" in (run.folder / "w1" / "code" / "test_api.py").read_text()
    with pytest.raises(UsageError, match=r"mode.bta: unknown key; did you mean 'beta'\?"):
        degan.train({**DIGITS, "mode": {"bta": 0.25}}, algorithm=algorithm, out=tmp_path / "other", processes=False)


@pytest.mark.slow
def test_the_mode_of_an_experiment_gives_way_to_an_algorithm(tmp_path):
    settings = {**DIGITS, "mode": {"name": "federated", "local_steps": 3, "fraction": 1.0}}
    run = degan.train(settings, algorithm=Slower, out=tmp_path / "run", processes=False)
    mode = degan.settings.load(run.folder, is_start=False).mode
    assert (mode.__struct_config__.tag, mode.local_steps) == ("slower", 3)


def test_join_passes_on_the_values_of_its_settings(tmp_path, monkeypatch):
    overrides, values = [], {"a": None, "b": ("x", "ü"), "c": {"d": [1, None]}, "e": True, "f": 0.5, "g": "cuda:1"}
    monkeypatch.setattr(
        "degan.features.study.invitation.read", lambda path: SimpleNamespace(study="ours", site="paris")
    )
    monkeypatch.setattr("degan.features.study.site.join.run", lambda *arguments: overrides.extend(arguments[3]))
    degan.join("paris.invite", settings=values, out=tmp_path)
    parsed = {name: degan.settings.parse(text) for name, _, text in (one.partition("=") for one in overrides)}
    assert parsed == values | {"b": ["x", "ü"]}
