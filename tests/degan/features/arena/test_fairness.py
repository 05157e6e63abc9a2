"""Tuning, budgets and claims: no algorithm wins by its settings, or by work that is not counted."""

import re
from pathlib import Path

import pytest

from degan import HOME
from degan.features.arena.budget import Work, parse_bytes
from degan.features.arena.cells import AVERAGED, ArenaCell, CellResult, Point
from degan.features.arena.claims import evaluate_claims
from degan.features.arena.command import main
from degan.features.arena.conditions import Conditions
from degan.features.arena.entries import parse_entries, task_file
from degan.features.arena.standings import Standing, Standings
from degan.features.arena.tuning import Search, TrialSettings
from degan.settings.algorithms import library_names
from degan.settings.schema.base import kind_of
from tests.degan.features.arena.commands import TINY, arena, ends
from tests.support.tiers import release_except

pytestmark = pytest.mark.usefixtures("folder")
# The values of the network in `TINY`.
MODEL_BYTES = 4 * 1210


@pytest.mark.slow
def test_baselines_begin_as_in_their_papers():
    entries = parse_entries([], task_file("digits"), ["mode.graph.kind=torus"])
    modes = {entry.label: entry.settings.mode for entry in entries}
    assert [kind_of(modes[name].graph) for name in ("dpsgd", "epidemic_learning")] == ["torus", "epidemic"]
    assert (modes["diloco"].outer_lr, modes["fedavg"].fraction, modes["fedavg"].local_steps) == (0.7, 1, 10)
    assert {modes[name].local_steps for name in ("dpsgd", "choco", "gradient_tracking", "push_sum")} == {1}
    assert parse_entries(["dpsgd"], task_file("digits"), ["mode.local_steps=7"])[0].settings.mode.local_steps == 7


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", release_except([name for name in library_names() if name != "mixture"], "dpsgd", "fedprox", "scaffold")
)
def test_a_renamed_copy_with_other_defaults_earns_no_claim(name, capsys):
    text = (HOME / "degan" / "library" / f"{name}.py").read_text()
    text = re.sub(r"\n    (search_space|local_steps) = .*", "", text).replace("mu: Weight = 0.1", "mu: Weight = 0.003")
    defaults = "" if name == "parallel_sgd" else "    local_steps = 2\n"
    Path("copy_of.py").write_text(re.sub(r"class \w+(\(.+\):\n)", rf"class Novel\1{defaults}", text))
    pinned = "" if name == "parallel_sgd" else ":local_steps=12"
    arena(f"copy_of.py old={name}{pinned} --steps 12 --seeds 2 --workers 3")
    out = capsys.readouterr().out
    assert "novel has the same results as old" in out
    assert "Holds" not in out and "Fails: novel does not end better than old" in out


LOOPING = """
from degan.algorithms import OnRounds

class Novel(OnRounds):
    def answer(self, asked):
        self.model = asked["model"]
        for _ in range(2):
            self.apply(self.gradient())
        return {"model": self.model}
"""


@pytest.mark.costly
def test_a_copy_with_its_own_loop_meets_a_control_with_as_many_steps(folder, capsys):
    (folder / "mine.py").write_text(LOOPING)
    assert ends("mine.py fedavg")["fedavg@novel"]["settings"] == "local_steps 2"
    assert "novel has the same results as fedavg@novel" in capsys.readouterr().out


AVERAGING = """
from degan.algorithms import OnGraph, Weight

class Pulled(OnGraph):
    pull: Weight = 0.0
    local_steps = 1
    search_space = {"pull": [0.001, 1.0]}

    def step(self):
        self.train()
        self.model += self.pull * (self.exchange(model=self.model).mean("model") - self.model)
"""


@pytest.mark.costly
def test_key_settings_are_tuned_unless_given_and_a_claim_names_its_terms(folder, capsys):
    (folder / "mine.py").write_text(AVERAGING)
    rows = ends("mine.py pulled given=pulled:pull=0.002 local --seeds 2 --trials 3 --by mean")
    assert [rows[name]["settings"] for name in ("pulled", "given")] == [
        "local_steps 1, pull 1",
        "local_steps 1, pull 0.002",
    ]
    (claim,) = [line for line in capsys.readouterr().out.splitlines() if line.startswith("Holds: pulled ends better")]
    assert "Budget: 20 batches. Used: 20 batches, 194 kB" in claim and "pull 1 in pulled" in claim


@pytest.mark.slow
@pytest.mark.parametrize(
    ("space", "said"),
    [('{"pul": [1]}', "pul is not a setting"), ('{"pull": [-2]}', "mode.pull"), ('{"pull": 1}', "expected a list")],
)
def test_a_wrong_search_space_is_one_line(folder, capsys, space, said):
    (folder / "mine.py").write_text(AVERAGING.replace('{"pull": [0.001, 1.0]}', space))
    assert main(["mine.py", "local", *TINY.split()]) == 2
    error = capsys.readouterr().err
    assert "Pulled.search_space" in error and said in error and error.count("\n") == 1


@pytest.mark.parametrize(("trials", "best"), [(3, (1, 1)), (5, (1, 5)), (9, (3, 5))])
def test_the_search_keeps_to_its_trials_and_returns_to_the_rate(trials, best):
    search = Search([0.3, 1, 3], {"k": 1}, {"k": [1, 5, 20, 99]}, trials, lambda choice: choice.values["k"] != 99)
    while asked := search.ask():
        for choice in asked:
            k = choice.values["k"]
            search.tell(choice, abs(k - 5) + abs(choice.factor - (3 if k == 5 else 1)) / 10)
    assert len(search.costs) <= trials and search.best == TrialSettings(best[0]).with_values({"k": best[1]})
    assert search.untried == (["k"] if trials == 3 else [])


GREEDY = """
from degan.algorithms import OnGraph

class Later(OnGraph):
    local_steps = 1

    def step(self):
        for _ in range(1 if self.t <= 10 else 5):
            self.train()
        self.model = self.exchange(model=self.model).mean("model")

class Sharp(OnGraph):
    local_steps = 1

    def step(self):
        self.gradient()
        self.apply(self.gradient(same_batch=True))
        self.model = self.exchange(model=self.model).mean("model")
"""


@pytest.mark.slow
def test_the_batches_are_those_really_used(folder):
    (folder / "mine.py").write_text(GREEDY)
    rows = ends("mine.py half=fedavg:fraction=0.5")
    found = {name: (rows[name]["step"], rows[name]["batches"]) for name in ("later", "sharp", "half")}
    assert found == {"later": ("12", "20"), "sharp": ("10", "20"), "half": ("2", "10")}


@pytest.mark.costly
def test_a_budget_of_bytes_or_time_ends_a_run_and_its_schedule(capsys):
    cosine = "--set optimiser.schedule=cosine"
    rows = ends(f"dpsgd local parallel_sgd --bytes {11 * MODEL_BYTES} {cosine}")
    assert [rows[name]["step"] for name in ("dpsgd", "local")] == ["5", "20"]
    assert rows["dpsgd"] == ends(f"dpsgd --steps 5 {cosine}")["dpsgd"]
    assert ends("local --time 0.07")["local"]["step"] == "7"
    assert "parallel_sgd" not in ends("parallel_sgd local --bytes 1kB --steps 6")
    assert "parallel_sgd has no result within the budget" in capsys.readouterr().out


@pytest.mark.parametrize(("given", "size"), [("500kB", 5e5), ("1.5 MB", 1.5e6), ("2e6", 2e6), ("1KiB", 1024)])
def test_sizes(given, size):
    assert parse_bytes(given) == size


def standing(name, curves, batches=10):
    """A row with an accuracy for each seed and point; ten steps lie between two points."""
    (entry,) = parse_entries([name], task_file("digits"), [])
    results = [
        CellResult(
            "accuracy",
            [
                Point(10 * n, Work(batches * n, 1, 1), 1, {AVERAGED: {"accuracy": one}})
                for n, one in enumerate(curve, 1)
            ],
        )
        for curve in curves
    ]
    return Standing(ArenaCell(name, entry.settings, None, Conditions(), Work(30), 1, "", 0.1), results)


@pytest.mark.parametrize(
    ("values", "batches", "outcome", "words"),
    [
        ((0.6, 0.9), 10, "Holds", "ends better"),
        ((0.6, 0.7), 10, "Open", "is not shown to end better"),
        ((0.5, None), 10, "Fails", "does not end better"),
        ((0.501, 0.801), 10, "Fails", "does not end better"),
        ((0.9,), 10, "Open", "one seed"),
        ((0.6, 0.9), 50, "Open", "exceeds the budget"),
    ],
)
def test_a_claim_is_weighed_seed_by_seed(values, batches, outcome, words):
    ours, theirs = [[value] for value in values], [[0.5], [0.8]][: len(values)]
    (claim,) = evaluate_claims(
        Standings([standing("fedprox", ours, batches), standing("fedavg", theirs)], AVERAGED, None)
    )
    assert claim.outcome == outcome and words in claim.sentence


@pytest.mark.parametrize(
    ("ours", "theirs", "outcome"),
    [([1], [0, 1], "Open"), ([1], [0, 0, 1], "Holds"), ([1], [1], "Open"), ([0, 1], [1], "Fails")],
)
def test_no_claim_holds_or_fails_by_the_gap_between_two_points(ours, theirs, outcome):
    rows = [standing("scaffold", [ours] * 2, batches=15), standing("fedavg", [theirs] * 2)]
    assert [claim.outcome for claim in evaluate_claims(Standings(rows, AVERAGED, 0.9))] == [outcome]


@pytest.mark.slow
def test_a_graph_algorithm_starts_with_the_baselines_local_steps_unless_the_task_is_the_users(folder):
    (folder / "mine.py").write_text(AVERAGING.replace("    local_steps = 1\n", ""))
    (folder / "task.yaml").write_text(task_file("digits").read_text())
    for task, expected in ((task_file("digits"), [1, 1]), (folder / "task.yaml", [10, 1])):
        assert [entry.settings.mode.local_steps for entry in parse_entries(["mine.py", "dpsgd"], task, [])] == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "base", "default"),
    [
        ("choco", "CHOCO", 'share = {"kind": "choco", "fraction": 0.9, "step_size": 0.8}'),
        ("epidemic_learning", "EpidemicLearning", 'graph = {"kind": "complete"}'),
    ],
)
def test_a_subclass_with_another_block_of_settings_earns_no_claim(folder, capsys, name, base, default):
    (folder / "mine.py").write_text(f"from degan.library.{name} import {base}\nclass Mine({base}):\n    {default}\n")
    arena(f"mine.py {name} --steps 6 --seeds 2")
    out = capsys.readouterr().out
    assert f"mine has the same results as {name}@mine" in out and "Holds" not in out


FINE_TUNING = """
from degan.algorithms import OnEnd

class Tuned(OnEnd):
    def finish(self, given):
        super().finish(given)
        for _ in range(8):
            self.train()
"""


@pytest.mark.costly
def test_the_batches_after_the_last_step_are_within_the_budget(folder):
    (folder / "mine.py").write_text(FINE_TUNING)
    row = ends("mine.py local --workers 2")["tuned"]
    assert (row["step"], row["batches"]) == ("12", "20")


@pytest.mark.slow
def test_a_step_that_is_larger_than_the_budget_is_named(capsys):
    arena("fedavg local --steps 3 --workers 2")
    out = capsys.readouterr().out
    assert "fedavg exceeds the budget with 10 batches" in out and "local exceeds" not in out
