"""A stored Slurm job that calls a module which has moved is submitted with today's."""

import os
from types import SimpleNamespace

from launch import processes
from launch.cluster import slurm, slurm_queue
from launch.commands import main


def test_an_old_job_is_submitted_with_todays_module(tmp_path, monkeypatch):
    assert main(["slurm", "smoke", "--out", str(tmp_path / "run")]) == 0
    script = tmp_path / "run" / slurm_queue.SCRIPT
    current = script.read_text()
    script.write_text(current.replace("degan.worker.batch", "launch.batch"))

    monkeypatch.setattr(slurm.shutil, "which", lambda name: name)
    monkeypatch.setattr(slurm_queue, "queued_job", lambda folder: None)
    monkeypatch.setattr(processes, "run", lambda command: SimpleNamespace(code=0, output="7"))
    assert main(["slurm", "smoke", "--out", str(tmp_path / "run"), "--resume"]) == 0
    assert script.read_text() == current and os.access(script, os.X_OK)
