"""User code in the arena: no stale result, no state that workers share, and no message left out in silence."""

import csv
import re

import numpy as np
import pytest

from degan.features.arena import provenance
from degan.features.arena.command import main
from tests.degan.features.arena.commands import TINY, arena, ends
from tests.support.options import with_defaults

pytestmark = pytest.mark.usefixtures("folder")

DEPENDENT = """
import importlib, os
from pathlib import Path
import numpy as np
from degan.algorithms import Algorithm
from arena_parts.inner import NEAR

BY_NAME = importlib.import_module("arena_" + "by_name").VALUE
READ = float(Path(__file__).with_name("value.txt").read_text())

def dataset(part):
    x = np.load(f"{part}.npy")
    return x, np.arange(len(x)) % 2

class Mine(Algorithm):
    def step(self):
        self.train()
        if self.t == 12:
            import arena_late
            self.note(total=NEAR + BY_NAME + READ + arena_late.VALUE + float(os.environ["ARENA_VALUE"]))
"""
FILES = {
    "arena_parts/__init__.py": "",
    "arena_parts/inner.py": "from .far import VALUE as NEAR",
    "arena_parts/far.py": "VALUE = 1",
    "arena_by_name.py": "VALUE = 1",
    "arena_late.py": "VALUE = 1",
    "value.txt": "1",
}


@pytest.mark.slow
def test_a_stored_run_is_reused_only_while_all_that_it_depends_on_is_the_same(folder, monkeypatch, capsys):
    (folder / "arena_parts").mkdir()
    for name, text in {**FILES, "mine.py": DEPENDENT}.items():
        (folder / name).write_text(text)
    for part in ("train", "test"):
        np.save(part, np.full((40, 1, 8, 8), len(part) / 10, np.float32))
    monkeypatch.setenv("ARENA_VALUE", "1")

    def again():
        total = float(ends("mine.py mine mine2=local --steps 12 --workers 2")["mine"]["total"])
        return total, capsys.readouterr().out.count("seeds: 2 runs, 0 of them")

    assert [again(), again()] == [(5, 1), (5, 0)]
    for total, name in enumerate(["arena_parts/far.py", "arena_by_name.py", "arena_late.py", "value.txt"], start=6):
        (folder / name).write_text(FILES[name].replace("1", "2.0"))
        assert again() == (total, 1), name
    monkeypatch.setenv("ARENA_VALUE", "2")
    assert again() == (10, 1)
    for part in ("train", "test"):
        np.save(part, np.load(f"{part}.npy") / 2)
        assert again() == (10, 1), part


def test_the_digest_of_degan_is_that_of_its_source(folder, monkeypatch):
    (folder / "peers").mkdir()
    monkeypatch.setattr(provenance, "HOME", folder)
    digests = set()
    for text in ("a = 1", "a = 2"):
        (folder / "peers/sums.py").write_text(text)
        digests.add(provenance.degan_digest.__wrapped__())
    assert len(digests) == 2


SHARING = """
import itertools
import numpy as np
from torch import nn
from degan.algorithms import Algorithm
import arena_helper

SEEN, COUNT, TICKS = {}, 0, itertools.count(1)
LARGE = np.zeros(2_000_000, np.float32)

def counter():
    calls = 0
    def count():
        nonlocal calls
        calls += 1
        return calls
    return count

closure = counter()

def default(calls=[]):
    calls.append(1)
    return len(calls)

class Counting(nn.Linear):
    calls = 0

    def forward(self, x):
        if self.training:
            self.calls += 1
            SEEN["network"] = self.calls
        return super().forward(x.flatten(1))

def classifier():
    return Counting(64, 10)

class Mine(Algorithm):
    _steps, _sum, number = [], np.zeros(1), 0

    def step(self):
        global COUNT
        self.train()
        COUNT += 1
        Mine.number += 1
        self._sum += 1
        self._steps.append(self.t)
        arena_helper.STEPS.append(self.t)
        LARGE[0] += 1
        self.note(
            in_list=len(self._steps), in_array=self._sum[0], in_class=Mine.number, in_global=COUNT,
            in_default=default(), in_helper=len(arena_helper.STEPS), in_iterator=next(TICKS),
            in_closure=closure(), in_network=SEEN.get("network", 0),
        )
"""


@pytest.mark.slow
def test_each_worker_has_its_own_state_or_the_arena_names_it(folder, capsys):
    (folder / "mine.py").write_text(SHARING)
    (folder / "arena_helper.py").write_text("STEPS = []")
    words = TINY.partition(" --set")[0].split()
    assert main(["mine.py", "local", *with_defaults(words, ["--steps", "6", "--seeds", "2"])]) == 0
    rows = [
        row for row in csv.DictReader((folder / "out/arena.csv").read_text().splitlines()) if row["algorithm"] == "mine"
    ]
    counts = [{name: value for name, value in row.items() if name.startswith("in_")} for row in rows]
    assert len(counts[0]) == 9 and counts == [dict.fromkeys(counts[0], "6.0")] * 2
    out = capsys.readouterr().out
    assert "mine changes LARGE" in out and "Mine._steps" in out


LOUD = """
import numpy as np
from degan.algorithms import OnAll, OnGraph, OnRounds

def size(one):
    return np.float32(1000 if one.worker == 2 and one.t > 10 else 1)

class InRounds(OnRounds):
    def answer(self, asked):
        return {"model": size(self) * super().answer(asked)["model"]}

class OnRing(OnGraph):
    def step(self):
        self.train()
        self.exchange(model=size(self) * self.model)

class ToAll(OnAll):
    def step(self):
        self.apply(self.combine(size(self) * self.gradient()))
"""


@pytest.mark.costly
def test_messages_that_the_update_filter_left_out_are_reported(folder, capsys):
    (folder / "mine.py").write_text(LOUD)
    arena("mine.py local --set mode.local_steps=1 --steps 14")
    out = capsys.readouterr().out
    for name in ("in_rounds", "on_ring", "to_all"):
        assert re.search(rf"^{name} had \d+ messages? left out by the update filter", out, re.MULTILINE), name
    assert "local had" not in out


@pytest.mark.slow
def test_late_answers_are_reported(folder, capsys):
    (folder / "trace.csv").write_text("worker,delay\n3,1000000\n")
    arena("fedavg --trace trace.csv --set mode.deadline.ceiling_s=200")
    assert "fedavg had 2 messages left out because they missed the deadline" in capsys.readouterr().out


@pytest.mark.slow
def test_a_client_smaller_than_a_batch_trains():
    assert ends("fedavg --set data.batch_size=512 --steps 10")["fedavg"]["batches"] == "10"


READING = """
import importlib
from pathlib import Path
from degan.algorithms import Algorithm

class Mine(Algorithm):
    def step(self):
        self.train()
        if self.t == 10:
            module = importlib.import_module("arena_" + "dynamic")
            module.CALLS.append(1)
            self.note(total=module.VALUE + float(Path(f"{self.worker} é.txt").read_text()), calls=len(module.CALLS))
"""


@pytest.mark.costly
def test_a_stored_run_is_not_reused_after_a_change_of_what_it_has_read_late(folder, capsys):
    files = {"mine.py": READING, "arena_dynamic.py": "VALUE, CALLS = 1, []", "0 é.txt": "1", "1 é.txt": "1"}
    for name, text in files.items():
        (folder / name).write_text(text, encoding="utf-8")

    def again():
        rows = [row for row in arena("mine.py local --steps 10 --workers 2 --seeds 2") if row["algorithm"] == "mine"]
        assert [row["calls"] for row in rows] == ["1.0", "1.0"]
        return [float(row["total"]) for row in rows], "4 of them finished before" in capsys.readouterr().out

    assert [again(), again()] == [([2, 2], False), ([2, 2], True)]
    (folder / "1 é.txt").write_text("3")
    assert again() == ([3, 3], False)
    (folder / "arena_dynamic.py").write_text("VALUE, CALLS = 10, []")
    assert again() == ([12, 12], False)


HIDDEN = """
import functools
from random import random
from degan.algorithms import Algorithm

def counter():
    calls = 0
    def count():
        nonlocal calls
        calls += 1
        return calls
    return count

def logged(function):
    return functools.wraps(function)(lambda: function())

@logged
def decorated(calls=[]):
    calls.append(1)
    return len(calls)

@functools.cache
def cached():
    return []

class Counter:
    calls = 0
    def tick(self):
        self.calls += 1
        return self.calls

TABLE, PARTIAL, SEEN = {"a": [counter()]}, functools.partial(counter()), []
push, tick = SEEN.append, Counter().tick

class Mine(Algorithm):
    def step(self):
        import arena_inner
        self.train()
        for append in (push, cached().append, arena_inner.STEPS.append):
            append(1)
        self.note(
            in_decorated=decorated(), in_cache=len(cached()), in_table=TABLE["a"][0](), in_partial=PARTIAL(),
            in_builtin=len(SEEN), in_method=tick(), in_import=len(arena_inner.STEPS), drawn=random(),
        )
"""


@pytest.mark.costly
def test_state_behind_a_decorator_a_cache_a_method_or_an_inner_import_is_each_workers_own(folder):
    (folder / "mine.py").write_text(HIDDEN)
    (folder / "arena_inner.py").write_text("STEPS = []")
    rows = [row for row in arena("mine.py local --steps 3 --seeds 2") if row["algorithm"] == "mine"]
    counts = [{name: value for name, value in row.items() if name.startswith("in_")} for row in rows]
    assert len(counts[0]) == 7 and counts == [dict.fromkeys(counts[0], "3.0")] * 2
    assert rows[0]["drawn"] != rows[1]["drawn"]


SMUGGLING = """
import numpy as np
from degan.algorithms import Algorithm

LARGE = np.zeros((4, 500_000), np.float32)

class ByGlobal(Algorithm):
    def step(self):
        self.train()
        size = self.model.size
        LARGE[self.worker, :size] = self.model
        if self.t > 1:
            self.model = LARGE[:, :size].mean(0)

class ByFile(Algorithm):
    def step(self):
        self.train()
        np.save(str(self.worker), self.model)
        if self.t > 10:
            self.model = np.mean([np.load(f"{one}.npy") for one in range(4)], 0)
"""


@pytest.mark.costly
def test_no_claim_holds_by_bytes_that_no_wire_has_carried(folder, capsys):
    (folder / "mine.py").write_text(SMUGGLING)
    arena("mine.py local --seeds 2 --by mean")
    out = capsys.readouterr().out
    assert "Holds" not in out and "by_file reads 4 files such as 0.npy" in out
    for name, shared in (("by_global", "LARGE"), ("by_file", "0.npy")):
        assert re.search(rf"Open: {name} is not shown to end better .* share {shared}", out)


WITH_LOSS = """
import torch.nn.functional as F
from degan.algorithms import Algorithm

def loss(outputs, targets):
    return 1.0 * F.cross_entropy(outputs, targets)

class Mine(Algorithm):
    def step(self):
        self.train()
"""


@pytest.mark.costly
def test_the_baselines_depend_on_the_loss_of_an_algorithms_file(folder, capsys):
    losses = []
    for factor in ("1.0", "0.25"):
        (folder / "mine.py").write_text(WITH_LOSS.replace("1.0", factor))
        rows = ends("mine.py local --steps 2 --workers 2")
        assert rows["mine"]["loss"] == rows["local"]["loss"]
        losses.append(rows["local"]["loss"])
    assert losses[0] != losses[1]

    (folder / "other.py").write_text(WITH_LOSS.replace("def loss", "def unused").replace("Mine", "Other"))
    assert main(["other.py", "mine.py", "local", *TINY.split()]) == 2
    assert "mine.py has its own loss" in capsys.readouterr().err
