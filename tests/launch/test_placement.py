"""Who continues which worker when a run resumes on other machines."""

import json
import os
import random
import shutil

import pytest

import degan.settings
from degan.errors import UsageError
from degan.storage.runs.folder import FORMER, MOVED, REGROUPED
from degan.utils.rank import Rank
from launch.__main__ import main
from launch.cluster.task import Task
from launch.local.plan import check_folder, load_experiment
from launch.output import Output
from launch.placement import MACHINE, SavedWorker, place
from tests.launch.cluster.test_slurm import program


def save(home, step, content="", **values):
    (folder := home / "checkpoints" / f"{step:06d}").mkdir(parents=True)
    (folder / "model.safetensors").write_text(content)
    (folder / "manifest.json").write_text(json.dumps({"files": {"model.safetensors": ""}, "values": values}))


def stored(run, workers, *overrides):
    """`workers` has a machine and its checkpoints for each worker."""
    for number, (machine, steps) in enumerate(workers):
        (home := run / f"w{number}").mkdir(parents=True)
        (home / MACHINE).write_text(machine)
        (home / "origin").write_text(str(number))
        for step in steps:
            save(home, step)
    settings = degan.settings.load("smoke", [f"peers={len(workers)}", *overrides])
    (run / "experiment.yaml").write_text(degan.settings.dump(settings))
    return run


def placed(run, machines, *overrides):
    settings = load_experiment(str(run), len(machines), overrides, None, True, str(run))
    check_folder(run, settings, resume=True)
    return place(run, settings, list(machines) if any(machines) else ())


@pytest.mark.parametrize(
    ("given", "machines", "homes", "joiners"),
    [
        ("cba", "abc", ["w0", "w1", "w2"], [0]),
        ("bc", "cb", ["w2", "w1"], []),
        ("c", "c", ["w2"], []),
        ("a", "a", ["w1"], []),
        ("de", "de", ["w0", "w1"], [0]),
        ("bcde", "dbce", ["w0", "w1", "w2", None], [0, 3]),
    ],
)
def test_a_host_keeps_its_worker_and_somebody_has_the_newest_checkpoint(tmp_path, given, machines, homes, joiners):
    placement = placed(stored(tmp_path, [("a", [5]), ("b", [5, 10, 20]), ("c", [5, 10, 20])]), given)
    assert ("".join(placement.machines), placement.step, placement.joiners) == (machines, 20, joiners)
    assert [one and one.home for one in map(placement.saved.get, range(len(given)))] == homes
    assert placement.settings == placement.now
    plan = "\n".join(placement.lines())
    assert ("without its own state" in plan) == (None in homes)
    assert ("split again" in plan) == ("schedule" in plan) == (len(given) != 3)


@pytest.mark.parametrize("machines", ["ab", ["", ""]])
def test_an_unchanged_run_continues_from_its_newest_checkpoint(tmp_path, machines):
    placement = placed(stored(tmp_path, list(zip(machines, [[10], [10, 20]], strict=True))), machines)
    assert (placement.step, placement.joiners) == (20, [0]) and placement.settings == placement.now


@pytest.mark.parametrize(("holder", "begin_with"), [(2, None), (3, 4)])
def test_the_holder_of_the_newest_checkpoint_may_lead(tmp_path, holder, begin_with):
    workers = [(machine, [10, 20] if number == holder else [10]) for number, machine in enumerate("abcd")]
    assert placed(stored(tmp_path, workers, "mode={name: federated}"), "abcd").settings.bus.begin_with == begin_with


@pytest.mark.parametrize("steps", [(10, 20, 30), (30, 10, 20), (20, 30, 10)])
def test_a_host_that_has_left_several_times_continues_its_newest_worker(tmp_path, steps):
    stored(tmp_path, [("a", [40])])
    for count, step in enumerate(steps, 1):
        save(home := tmp_path / FORMER / str(count) / "w1", step)
        (home / MACHINE).write_text("b")
    assert placed(tmp_path, "ab").saved[1].steps[-1] == 30


def test_work_counts_more_than_steps_and_a_fetched_model_not_at_all(tmp_path):
    stored(tmp_path, [("a", []), ("b", []), ("c", [])])
    save(tmp_path / "w0", 30, history={"work": 35})
    save(tmp_path / "w1", 40, history={"work": 99}, is_taken=True)
    save(tmp_path / "w2", 20, history={"work": 40})
    assert placed(tmp_path, "d").saved[0].home == "w2"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10))
def test_no_folder_is_lost_or_doubled_and_a_host_that_returns_gets_its_own(tmp_path, seed):
    draw = random.Random(seed)
    stored(tmp_path, [(machine, [20]) for machine in "abcd"])
    for _ in range(4):
        placement = placed(tmp_path, draw.sample("abcd", draw.randint(1, 4)))
        placement.apply()
        (tmp_path / "experiment.yaml").write_text(degan.settings.dump(placement.settings))
        assert sorted(one.read_text() for one in tmp_path.rglob("origin")) == list("0123")
        assert ["abcd"[int(one.read_text())] for one in sorted(tmp_path.glob("w*/origin"))] == placement.machines


def marks(run, name):
    return [path.with_name(name).exists() for path in run.glob("w*/checkpoints/*/manifest.json")]


@pytest.mark.parametrize(
    ("machines", "is_regrouped"), [("abc", False), ("abcd", False), ("ab", True), ("ac", True), ("a", True)]
)
@pytest.mark.parametrize("has_last_folder", [True, False])
def test_checkpoints_are_marked_if_any_worker_leaves_also_the_last(tmp_path, machines, is_regrouped, has_last_folder):
    stored(tmp_path, [(machine, [5]) for machine in "abc"])
    if not has_last_folder:
        shutil.rmtree(tmp_path / "w2")
    placed(tmp_path, machines).apply()
    assert set(marks(tmp_path, REGROUPED)) == set(marks(tmp_path, MOVED)) == {is_regrouped}


def test_checkpoints_are_marked_if_a_worker_leaves_and_another_takes_its_number(tmp_path):
    overrides = "mode.name=federated", "keep_local=[discriminator]", "data.split.kind=own"
    placed(stored(tmp_path, [("a", [5]), ("b", [5])], *overrides), "ac").apply()
    assert marks(tmp_path, REGROUPED) == [True]


def test_checkpoints_are_marked_if_a_former_worker_returns_under_its_number(tmp_path):
    stored(tmp_path, [("a", [5])])
    save(home := tmp_path / FORMER / "1/w1", 3)
    (home / MACHINE).write_text("b")
    placed(tmp_path, "ab").apply()
    assert marks(tmp_path, REGROUPED) == [True, True]


@pytest.mark.parametrize(("ranks", "is_regrouped"), [(2, True), (3, False), (4, False)])
def test_a_rank_with_its_own_disk_marks_its_checkpoints_if_the_last_one_leaves(tmp_path, ranks, is_regrouped):
    stored(tmp_path, [("", [5])] * 3)
    for number in (1, 2):
        shutil.rmtree(tmp_path / f"w{number}")
    task = Task(Rank("", 0, ranks), degan.settings.load("smoke", [f"peers={ranks}"]), tmp_path, None, [], Output())
    task._disks = list(range(ranks))
    task._arrange([[SavedWorker(f"w{rank}", "", (5,), 0.0)] if rank < 3 else [] for rank in range(ranks)])
    assert marks(tmp_path, REGROUPED) == [is_regrouped]


@pytest.mark.parametrize("machines", ["a", "abcde"])
def test_stored_limits_follow_the_number_of_workers(tmp_path, machines):
    stored(tmp_path, [("a", [5]), ("b", [5])], "bus.max_workers=3")
    assert placed(tmp_path, machines).now.workers == len(machines)


def test_another_mode_moves_but_keeps_its_number_of_workers(tmp_path):
    stored(tmp_path, [(machine, [5]) for machine in "abc"], "mode.name=gossip")
    assert placed(tmp_path, "def").moved == [0, 1, 2]
    with pytest.raises(UsageError, match="peers: 4.*gossip"):
        placed(tmp_path, "abcd")


@pytest.mark.slow
def test_the_cluster_files_continue_a_run_from_hosts(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    program(tmp_path / "sbatch", "echo 7")
    program(tmp_path / "squeue", "true")
    run = stored(tmp_path / "run", [("a", [5]), ("b", [20])])

    assert main(["slurm", "run", "--workers", "3", "--sbatch", "--comment='a b'", "--resume"]) == 0
    assert degan.settings.load(run / "job.yaml").workers == 3
    assert main(["slurm", "run", "--workers", "1", "--resume", "latest"]) == 0
    assert "written again, with --workers 1 " in capsys.readouterr().out
    assert {"#SBATCH --ntasks=1", "#SBATCH '--comment=a b'"} <= set((run / "job.sh").read_text().splitlines())
    assert (run / "w0/checkpoints/000020").is_dir()

    assert main(["compose", "run", "--workers", "2", "--out", "compose", "--resume"]) == 0
    assert (tmp_path / "compose/runs/w0/checkpoints/000020").is_dir()
    assert degan.settings.load(tmp_path / "compose/experiment.yaml").workers == 2
    words = ["kubernetes", "run", "--image", "i", "--resume"]
    assert [main(words), main([*words, "--mount", "runs:/runs"])] == [2, 0]
    assert main(["grid5000", "run", "--cluster", "c", "--out", "job.py", "--resume"]) == 0
    assert '["run", "--resume"]' in (tmp_path / "job.py").read_text()
    assert main(["compose", "smoke", "--resume"]) == 2


def test_a_worker_with_local_tensors_moves_only_with_a_checkpoint_that_the_run_needs(tmp_path):
    overrides = "mode.name=federated", "keep_local=[discriminator]", "data.split.kind=own"
    stored(tmp_path, [("a", [5]), ("b", [5])], *overrides)
    assert placed(tmp_path, "ac").saved.keys() == {0}
    assert placed(tmp_path, ["", ""]).saved.keys() == {0, 1}
    assert sum("keep_local" in line for line in placed(tmp_path, "cd").lines()) == 1


def test_a_worker_whose_local_tensors_are_unknown_stays(tmp_path):
    stored(tmp_path, [("a", [5]), ("b", [5])], "mode.name=federated", "keep_local=[last_layer]", "data.split.kind=own")
    assert not placed(tmp_path, "ab").moved
    with pytest.raises(UsageError, match="keep_local"):
        placed(tmp_path, "cd")
    (tmp_path / "w0/keep_local.json").write_text('{"tensors": ["discriminator.out.weight"]}')
    assert placed(tmp_path, "cd").moved
