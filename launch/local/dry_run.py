"""`--dry-run` of a local run: the same checks of the data and networks with which the run starts."""

import tempfile
from pathlib import Path

import degan.settings
from degan.settings import Experiment
from degan.settings.loading import FILE
from degan.utils.logs import Log
from launch import processes
from launch.local.plan import Commands, needs_of


def check_data(experiment: Experiment, code: str | None, commands: Commands, log: Log, run: Path | None = None) -> None:
    """Read the data, build the networks, and print what was found. Nothing is downloaded or trained.

    Args:
        run: the folder of the run that would be resumed.

    Raises:
        UsageError: the error with which the run would stop.
    """
    if why := needs_of(experiment).why_unchecked:
        log.show(f"data and networks: not checked, because {why}")
        return
    with tempfile.TemporaryDirectory(prefix="degan-") as folder:
        file = Path(folder) / FILE
        local = degan.settings.changed(experiment, peers=experiment.places, security={})
        file.write_text(degan.settings.dump(local), encoding="utf-8")
        args = ["--config", str(file), "--dry-run"]
        args += [*(["--code", code] if code else []), *(["--run", str(run)] if run else [])]
        result = processes.run([*commands.prepare, *args], environment=processes.environment_for_degan())
    if result.output.strip():
        log.show(result.output.rstrip())
    if result.code:
        raise processes.failure("checking the data", result.code, result.errors.splitlines())
