"""Mistakes in a person's own algorithm: one line with the cause before the workers meet."""

import re
import threading

import pytest

import degan.settings
from degan import assemble, user_code
from degan.algorithms import OnGraph
from degan.core.job.rehearse import rehearse
from degan.worker.prepare import main as prepare
from tests.support.algorithms import experiment_of
from tests.support.classifiers import experiment, new_classifier

HEAD = """import sys
import numpy as np
from degan.algorithms import *

"""
ON_GRAPH = "class Mine(OnGraph):\n"
STEP = ON_GRAPH + "    def step(self):\n        "
EXCHANGE = "self.exchange(model=self.model)"


@pytest.fixture
def run(tmp_path):
    """The command that prepares an experiment with this text as its algorithm."""

    def prepared(text: str) -> int:
        (tmp_path / "my.py").write_text(HEAD + text)
        (tmp_path / "experiment.yaml").write_text(degan.settings.dump(experiment(peers=2)))
        settings = degan.settings.load(tmp_path, ["mode.name=mine"], code=str(tmp_path / "my.py"))
        (tmp_path / "experiment.yaml").write_text(degan.settings.dump(settings))
        return prepare(["--config", str(tmp_path / "experiment.yaml"), "--code", str(tmp_path / "my.py")])

    yield prepared
    user_code.give({})


@pytest.mark.slow
@pytest.mark.costly(in_ci=4)
@pytest.mark.parametrize(
    ("text", "told"),
    [
        (f"{STEP}{EXCHANGE}.mean('modell')", "my.py, line 7: KeyError: 'modell'; in: self"),
        (f"{STEP}{EXCHANGE}; 1 / (self.t - 1)", "line 7: ZeroDivisionError: division by zero; in: self"),
        (f"{STEP}sys.exit('done')", "line 7: SystemExit: done; in: sys"),
        (f"{STEP}assert self.t == 2", "line 7: AssertionError; in: assert"),
        (f"{STEP}self.exchange(model=self.model.astype(float))", r"model is float64 .*; expected a float32 array"),
        (f"{STEP}self.model = {EXCHANGE}", "this is a Received; expected a float32 array"),
        (f"{STEP}self.exchange(self.model)", r"each vector needs a name, as in exchange\(model=self.model\); in: self"),
        (f"{STEP}{EXCHANGE}; self.load('classifier', self.model[:2])", "expected 535 values for classifier"),
        (f"{STEP}self.note(beta='high')", "beta is a str; expected a number; in: self.note"),
        (f"{STEP}return {EXCHANGE}.mean('model')", "Mine.step .*ndarray.*self.model"),
        (f"{STEP}self.train()", "Mine: .*nothing.*Algorithm"),
        (f"{STEP}[{EXCHANGE} for _ in range(1 + self.t // 4)]", "step 1 .* 1 .*step 4 .* 2"),
        (f"{STEP}{EXCHANGE}; self.past = [3]", "Mine.past .*list.*checkpoint"),
        (f"{ON_GRAPH}    pass", "Mine has no method step"),
        (f"{ON_GRAPH}    def step(self, t): pass", r"Mine.step\(\) missing 1 required positional argument: 't'; degan"),
        (f"{ON_GRAPH}    def start(self): open('/nowhere')\n    def step(self): pass", "line 6: FileNotFoundError: "),
        ("class Mine(OnAll):\n    def step(self): self.train()", "Mine: a step exchanges nothing"),
        ("class Mine(OnAll):\n    def step(self): self.agree(self.agree(self.model))", "combine or agree.* 2 "),
        ("class Mine(OnRounds):\n    def answer(self, asked): pass", "Mine.answer returns an invalid value: expected"),
        ("class Mine(OnEnd):\n    def give(self): return self.model", "Mine.give returns .*by name, got ndarray"),
        ("class Mine(OnEnd):\n    def finish(self, given): self.model = given.mean('x')", "line 6: KeyError: 'x'; in"),
        ("class Mine(OnRounds):\n    def choose(self, live): return 3", "Mine.choose .*3"),
        (
            "class Mine(OnRounds):\n    def merge(self, s, a): return {'x': a.mean('model')}",
            "start .*model .*merge x",
        ),
    ],
)
def test_a_mistake_is_one_line_before_the_workers_meet(text, told, run, capsys):
    assert run(text) == 2
    error = capsys.readouterr().err
    assert error.count("\n") == 1 and re.search(told, error), error


@pytest.mark.slow
def test_an_algorithm_without_a_mistake_is_ready(run, capsys):
    """Its own constructor finds all that the other methods do, and may print."""
    text = f"{ON_GRAPH}    def __init__(self):\n        self.before = self.model\n        print('made')\n"
    assert run(f"{text}    def step(self):\n        {EXCHANGE}") == 0
    assert "rehearsing Mine for a few steps, without data\nmade\n" in capsys.readouterr().out


HANGS, TOLD = threading.Event(), threading.Event()


class Hanging(OnGraph):
    """Goes on when its author has been told."""

    def step(self):
        assert HANGS.set() or TOLD.wait(30)
        self.exchange(model=self.model)


def test_a_person_is_told_where_an_algorithm_hangs(monkeypatch):
    lines = []

    def show(line, flush):
        lines.append(line)
        if "has not ended" in line:
            TOLD.set()

    # The time must not run out before the algorithm is in its step.
    timer = threading.Timer
    monkeypatch.setattr(threading, "Timer", lambda seconds, tell: timer(seconds, lambda: HANGS.wait(30) and tell()))
    monkeypatch.setattr("degan.core.job.rehearse.print", show, raising=False)
    settings = experiment_of(Hanging)
    rehearse(settings, new_classifier(settings), assemble.dry_run, slow_s=0.01)
    assert re.fullmatch(r"Hanging has not .*; it is in test_mistakes.py, line \d+: assert HANGS.*wait\(30\)", lines[1])
