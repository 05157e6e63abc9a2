"""A worker that is killed between two file operations leaves the old or the new, and never less than it had."""

import json
import shutil

import pytest
import torch

import degan.settings
from degan import models
from degan.features.cellular.mixture_files import Mixture, MixtureMember, write
from degan.storage.artifacts.checkpoints import Checkpoint, Checkpoints
from degan.storage.runs.findings import FILE, AttackFinding, read_findings, write_findings
from degan.storage.runs.journal import Journal
from degan.storage.runs.lines import read_lines
from degan.utils.atomic import write_atomically
from tests.support.cells import experiment
from tests.support.deaths import at_each_operation


def anew(folder):
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()


def test_a_file_is_the_old_or_the_new_one(tmp_path):
    path = tmp_path / "file"
    deaths = at_each_operation(lambda: path.write_text("old"), lambda: write_atomically(path, "new"))
    found = [path.read_text() for _ in deaths]
    assert found[0] == "old" and set(found) == {"old", "new"}


@pytest.mark.slow
def test_a_mixture_is_the_old_or_the_new_one(tmp_path):
    run, settings = tmp_path / "run", experiment(4)
    network = models.build(settings.model, (2,))[0].state_dict()

    def mix(generation):
        write(run / "w1", [MixtureMember(0.5, 1, place, generation, network) for place in (0, 1)], (2,), cell=1)

    def begin():
        anew(run)
        (run / "experiment.yaml").write_text(degan.settings.dump(settings))
        mix(7)

    found = [Mixture.load(run, 1).origins for _ in at_each_operation(begin, lambda: mix(8))]
    assert found[0] == [(1, 0, 7), (1, 1, 7)] and found[-1] == [(1, 0, 8), (1, 1, 8)]


def test_a_checkpoint_of_the_same_step_is_never_lost(tmp_path):
    def save(counted):
        tensors = {"a": torch.zeros(2)}
        Checkpoints(tmp_path / "c", 1).save(Checkpoint(5, tensors, tensors, {"counted": counted}, {}))

    def begin():
        anew(tmp_path / "c")
        save(1)

    for _ in at_each_operation(begin, lambda: save(2)):
        checkpoints = Checkpoints(tmp_path / "c", 1)
        assert checkpoints.intact_steps() == [5] and checkpoints.values(5)["counted"] in (1, 2)


def test_the_lines_before_a_resume_stay(tmp_path):
    lines = [{"step": step} for step in range(1, 5)]
    stats = tmp_path / "w0" / "stats.jsonl"

    def begin():
        anew(tmp_path / "w0")
        stats.write_text("".join(json.dumps(line) + "\n" for line in lines))

    for _ in at_each_operation(begin, lambda: Journal(tmp_path, 0, print).forget_after(2)):
        assert read_lines(stats) in (lines, lines[:2])


def test_the_findings_of_other_attacks_stay(tmp_path):
    def finding(kind):
        return AttackFinding(kind, "", "auc", 0.5)

    def begin():
        (tmp_path / FILE).unlink(missing_ok=True)
        write_findings(tmp_path, "a", [finding("a")])

    for _ in at_each_operation(begin, lambda: write_findings(tmp_path, "b", [finding("b")])):
        found, damaged = read_findings(tmp_path)
        assert finding("a") in found and not damaged
