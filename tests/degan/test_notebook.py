"""`degan.train` in a notebook: classes of a cell, progress, the run's own display, and a cell that runs again."""

import html
import io
import itertools
import os
import sys
import threading
import types
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import degan
from degan import user_code
from degan.errors import UsageError
from degan.worker import __main__ as program
from peers.membership.rendezvous import Rendezvous
from tests.support.workers import wait_for

POINTS = TensorDataset(torch.linspace(-1, 1, 600).view(200, 3), torch.arange(200) % 2)
SETTINGS = {"peers": 2, "data": {"batch_size": 8}, "run": {"steps": 2, "evaluate_every": 2}}
MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture(autouse=True)
def in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield
    user_code.give({})


def train(settings=SETTINGS, **arguments):
    return degan.train(settings, classifier=lambda: nn.Linear(3, 2), data=POINTS, **arguments)


@pytest.mark.slow
def test_threads_show_their_steps_and_write_a_report(capsys):
    run = train(processes=False)
    shown = capsys.readouterr().out
    assert "w1 finished 2/2" in " ".join(shown.split()) and f"report: {run.folder / 'report.html'}" in shown
    assert "Finished" in (run.folder / "report.html").read_text()


@pytest.mark.parametrize("how", [{"processes": False}, {"processes": True}, {"worker": 1}])
def test_a_second_run_in_a_folder_is_told_the_arguments(how):
    Path("run/w1/checkpoints/000002").mkdir(parents=True)
    with pytest.raises(UsageError, match="resume=True .* out="):
        train(out="run", **how)


def test_the_advice_of_the_launcher_names_arguments():
    with pytest.raises(UsageError, match="leave out resume=True, or correct out=$"):
        degan.train("demo", out="run", resume=True)


@pytest.mark.costly
def test_a_cell_that_runs_again_gets_a_new_folder_and_resumes_the_last(monkeypatch):
    monkeypatch.setitem(sys.modules, "__main__", types.ModuleType("__main__"))
    assert [train().folder.name for _ in range(2)] == ["own", "own-2"]
    longer = train({**SETTINGS, "run": {"steps": 4, "evaluate_every": 2}}, resume=True)
    assert longer.folder.name == "own-2" and {line["step"] for line in longer.metrics()} == {0, 2, 4}


@pytest.mark.slow
def test_a_cell_runs_again_after_one_worker_has_failed_while_the_other_waited():
    calls = itertools.count()

    def network():
        if next(calls) == 0:
            raise KeyError("the first worker")
        return nn.Linear(3, 2)

    with pytest.raises(degan.RunError, match="the first worker"):
        degan.train(SETTINGS, classifier=network, data=POINTS, out="run", processes=False)
    assert train(out="run", processes=False).metrics()


@pytest.mark.slow
def test_a_worker_that_waits_for_a_failed_one_has_ended_when_the_error_is_raised(monkeypatch):
    real_main, threads = program.main, []

    def main(words, origin):
        threads.append(threading.current_thread())
        if words[0] == "0":
            return real_main(words, origin)
        assert is_waiting.wait(60)
        raise KeyError("the second worker")

    is_waiting, meet = threading.Event(), Rendezvous.meet
    monkeypatch.setattr(Rendezvous, "meet", lambda *arguments: is_waiting.set() or meet(*arguments))
    monkeypatch.setattr(program, "main", main)
    with pytest.raises(degan.RunError, match="the second worker"):
        train(out="run", processes=False)
    assert [thread.is_alive() for thread in threads] == [False, False]


@pytest.mark.slow
def test_a_failed_worker_does_not_interrupt_another_that_holds_a_lock():
    calls, lock = itertools.count(), threading.Lock()

    def network():
        if next(calls) == 0:
            raise KeyError("the first worker")
        # As `logging` takes its lock: no `finally` covers the next line.
        lock.acquire()
        wait_for(lambda: threading.current_thread().signals.is_cancelled, "the cancellation")
        lock.release()
        return nn.Linear(3, 2)

    with pytest.raises(degan.RunError, match="the first worker"):
        degan.train(SETTINGS, classifier=network, data=POINTS, out="run", processes=False)
    assert not lock.locked()


@pytest.mark.slow
def test_only_the_calling_thread_reconfigures_the_streams(monkeypatch):
    threads = set()

    class Stream(io.TextIOWrapper):
        def reconfigure(self, **options):
            threads.add(threading.current_thread())

    monkeypatch.setattr(sys, "stdout", Stream(io.BytesIO(), encoding="utf-8"))
    train(processes=False)
    assert threads == {threading.current_thread()}


@pytest.mark.slow
def test_a_long_error_keeps_its_first_line():
    def deep(levels):
        return nn.Sequential(deep(levels - 1)) if levels else nn.Linear(5, 2)

    with pytest.raises(degan.RunError) as failure:
        degan.train(SETTINGS, classifier=lambda: deep(5), data=POINTS, processes=False)
    assert "your classifier" in str(failure.value).splitlines()[1]


@pytest.mark.slow
def test_a_run_displays_itself_and_the_users_text_stays_text():
    run = train(out=MARKUP, processes=False)
    shown = run._repr_html_()
    last = min(line["value"] for line in run.metrics() if line["metric"] == "accuracy" and line["step"] == 2)
    assert "finished" in shown and f"{last:.3g}" in shown and "<iframe sandbox" in shown
    assert html.escape(MARKUP) in shown and MARKUP not in shown
    assert MARKUP not in html.unescape(shown.partition("srcdoc=")[2])
    assert degan.Run(Path("gone"))._repr_html_() is None


CLASSES = """
import torch, degan
from torch import nn
from degan.algorithms import OnGraph

class Points(torch.utils.data.Dataset):
    def __len__(self): return 200
    def __getitem__(self, index): return torch.full((3,), index % 2 - 0.5), index % 2

class Network(nn.Linear):
    def __init__(self): super().__init__(3, 2)

class Mean(OnGraph):
    def step(self):
        self.train()
        self.model = self.exchange(model=self.model).mean("model")

settings = {"peers": 2, "data": {"batch_size": 8}, "optimiser": {"lr": 0.1}, "run": {"steps": 20}}
"""
TRAIN = "run = degan.train(settings, classifier=Network, data=Points(), algorithm=Mean)\nrun"


@pytest.mark.release
def test_the_classes_of_a_cell_train_in_a_real_kernel(tmp_path, monkeypatch):
    import nbclient
    import nbformat

    class Client(nbclient.NotebookClient):
        def process_message(self, message, *others):
            drawn.append(message["content"].get("data", {}).get("text/html", ""))
            return super().process_message(message, *others)

    monkeypatch.setenv("PYTHONPATH", str(Path(degan.__file__).parents[1]), prepend=os.pathsep)
    monkeypatch.setenv("IPYTHONDIR", str(tmp_path))
    sources = CLASSES, TRAIN, TRAIN, "run.network()(torch.full((1, 3), 0.5)).argmax().item()"
    notebook, drawn = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(one) for one in sources]), []
    Client(notebook, timeout=100).execute()
    first, second, answer = (cell.outputs[-1]["data"] for cell in notebook.cells[1:])
    assert "<b>runs/own</b>: finished" in first["text/html"] and "<b>runs/own-2</b>" in second["text/html"]
    assert any("<progress" in one and " of 20" in one for one in drawn)
    assert answer["text/plain"] == "1" and (tmp_path / "runs/own-2/report.html").is_file()
