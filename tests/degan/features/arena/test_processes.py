"""The arena's parallel runs on a machine with an accelerator, and on a system that cannot fork."""

import os
import sys
from pathlib import Path

import pytest
import torch
from torch.utils import backend_registration

from degan import user_code
from degan.errors import UsageError
from degan.features.arena import contest, processes
from degan.features.arena.command import main
from degan.utils import forking
from tests.support.forks import Fork

pytestmark = pytest.mark.slow

SMALL = ["dpsgd", "--workers", "3", "--steps", "4", "--points", "1", "--seeds", "2", "--rates", "1"]
needs_accelerator = pytest.mark.skipif(
    not hasattr(backend_registration, "_setup_privateuseone_for_python_backend"),
    reason="this torch has no stand-in for an accelerator",
)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield tmp_path
    user_code.give({})


def compare_gans_in_forks() -> None:
    backend_registration._setup_privateuseone_for_python_backend()
    processes.run_in_new_processes = None
    gans = ["--task", "digits-gan", "--set", "run.evaluate_samples=100"]
    os._exit(main([*SMALL, *gans, "--at-once", "2", "--out", "out"]))


@pytest.mark.costly
@needs_accelerator
def test_the_classifier_of_the_metrics_is_trained_and_forks_still_train(folder, monkeypatch):
    monkeypatch.setenv("DEGAN_CACHE", str(folder / "empty-cache"))
    assert Fork(compare_gans_in_forks).join(110) == 0
    assert len(list(folder.glob("out/cells/*.json"))) == 2


def ask_before_and_after_a_backward_pass() -> None:
    backend_registration._setup_privateuseone_for_python_backend()
    before = forking.why_fork_is_unsafe(forking.descriptors())
    torch.ones((), requires_grad=True).backward()
    Path("reasons").write_text(f"{before},{forking.why_fork_is_unsafe(forking.descriptors())}")
    os._exit(0)


@needs_accelerator
def test_a_backward_pass_of_user_code_rules_forks_out(folder):
    assert Fork(ask_before_and_after_a_backward_pass).join(60) == 0
    assert (folder / "reasons").read_text() == ",has run a backward pass"


@pytest.mark.costly
def test_macos_gets_the_same_results_without_a_fork(folder, monkeypatch):
    assert main([*SMALL, "--at-once", "1", "--out", "alone"]) == 0
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.delattr(os, "fork")
    monkeypatch.delattr(contest.Contest, "work")
    assert main([*SMALL, "--at-once", "2", "--out", "apart"]) == 0
    assert (folder / "apart/arena.csv").read_text() == (folder / "alone/arena.csv").read_text()


@pytest.mark.costly
def test_an_error_of_a_new_process_is_the_arenas():
    with pytest.raises(UsageError, match=r"missing\.py"):
        list(processes.run_in_new_processes(["missing.py"], [processes.Job(0, 1.0, 1, "cell.json")], 2))
