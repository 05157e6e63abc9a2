"""`degan slurm FILE`: a run as a Slurm job that saves before its time limit, and is requeued."""

import contextlib
import shlex
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

import degan.settings
from degan.errors import UsageError
from degan.migrations.job_scripts import migrate_job_script
from degan.project import packing, remote_copy
from degan.settings import code_option
from degan.storage.runs.folder import SETTINGS, read_latest
from degan.utils.atomic import write_atomically
from degan.utils.logs import Log
from degan.utils.option_checks import check_not_overridden, no_effect
from degan.utils.paths import expand, run_folder
from launch import processes
from launch.cluster import manifests, slurm_queue
from launch.cluster.slurm_queue import JOB, OUTPUT, SCRIPT
from launch.interrupts import Interrupts
from launch.local.plan import folder_to_resume, load_experiment

POLL_S = 5.0


def run(
    file: str | None,
    out: str | None,
    workers: int | None,
    overrides: Sequence[str],
    sbatch: str,
    is_submitted: bool,
    log: Log,
    code: str | None = None,
    is_awaited: bool = False,
    resume: bool = False,
) -> int:
    """Write the job, and submit it if asked; returns the exit code.

    Args:
        out: the run folder, on a file system that the nodes share.
        sbatch: more options of sbatch, such as `--partition=gpu --time=8:00:00`.
        code: a file with custom networks and data.
        is_awaited: return when the job has left the queue, with 1 if the run is unfinished.
        resume: submit the job that is in the folder again, or a new one for its run.

    Raises:
        UsageError: the folder has a run already, or Slurm is missing or refuses the job.
    """
    out = folder_to_resume(file, out) if resume else out
    experiment = load_experiment(file, workers, overrides, code, resume, out)
    folder = run_folder(out, experiment.name).absolute()
    script = folder / SCRIPT
    check_not_overridden(overrides, "peers", "--workers", workers)
    is_submitted = is_submitted or is_awaited or resume
    if is_submitted and shutil.which("sbatch") is None:
        raise UsageError("sbatch is not on PATH; --submit, --wait and --resume must run where Slurm is")
    if resume and (job := slurm_queue.queued_job(folder)):
        if not is_awaited:
            raise UsageError(f"job {job} of {folder} is still in the queue; wait for its end, or scancel {job}")
        _check_unchanged(folder, workers, overrides, sbatch, code)
        log.show(f"job {job} is still in the queue; its output is {folder / OUTPUT}")
        return _wait(job, folder, log)
    if resume and (folder / SETTINGS).exists():
        stored = degan.settings.load(folder / SETTINGS)
        before = degan.settings.load(folder / JOB) if script.exists() else None
        limits = (experiment if overrides or _has_finished(folder) else stored).run.limits
        if before and (before.places, before.run.limits) == (workers or stored.places, limits):
            log.show(f"the job is submitted as it was written; delete {script} to change its code, settings or options")
            _write_settings(folder, manifests.prepare(folder, before))
            return _submit(script, folder, is_awaited, log)
        experiment = manifests.load(file, workers or stored.places, overrides, code, folder)
        log.show(f"the job is written again, with --workers {experiment.places} and run.steps={experiment.run.steps}")
    elif resume:
        if not script.exists():
            raise UsageError(f"{folder} holds no job to submit again (no {SCRIPT}); leave out --resume")
        _check_unchanged(folder, workers, overrides, sbatch, code)
        return _submit(script, folder, is_awaited, log)
    elif folder.exists() and any(folder.iterdir()):
        resume_hint = ", or resume its job: --resume" if script.exists() else ""
        raise UsageError(f"{folder} is not empty; choose another --out{resume_hint}")
    options = processes.split_args("--sbatch", sbatch) or _options_of(script)
    if not_options := [option for option in options if not option.startswith("-")]:
        raise UsageError(f"--sbatch: {not_options[0]!r} is not an option; write --partition=gpu, with an equals sign")
    if any("\n" in word for word in (str(folder), *options)):
        raise UsageError("--out or --sbatch has a line break, which a job script cannot hold; remove it")
    packed = packing.pack(code, experiment, is_shared=True)
    if packed.files and experiment.init_from:
        # The job works in its copy of the project.
        experiment = replace(experiment, init_from=str(expand(experiment.init_from, "init_from").absolute()))
    if resume:
        experiment = manifests.prepare(folder, experiment)
    # The workers' settings have the password of the nodes.
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    _write_settings(folder, experiment)
    if packed.files:
        remote_copy.write(folder / remote_copy.FOLDER, packed.files)
    manifests.show_plan(packed)
    text = render_script(experiment, folder, options, packed.words(str(folder / remote_copy.FOLDER)))
    write_atomically(script, text, mode=0o755)
    if not is_submitted:
        log.show(f"sbatch {shlex.quote(str(script))}")
        return 0
    return _submit(script, folder, is_awaited, log)


def _check_unchanged(
    folder: Path, workers: int | None, overrides: Sequence[str], sbatch: str, code: str | None
) -> None:
    """Raise UsageError for options that differ from a job that stays as written. A sweep repeats the original ones."""
    script = folder / SCRIPT
    changed = []
    # The job does not depend on this comparison.
    with contextlib.suppress(UsageError, OSError):
        if sbatch and processes.split_args("--sbatch", sbatch) != _options_of(script):
            changed.append("--sbatch")
        if code and Path(code_option.parse_option(code)[0]).name not in script.read_text(encoding="utf-8"):
            changed.append(code_option.to_args(code)[0])
        job = degan.settings.load(folder / JOB, code=code)
        if workers not in (None, job.places):
            changed.append("--workers")
        if degan.settings.dump(degan.settings.load(folder / JOB, overrides, code=code)) != degan.settings.dump(job):
            changed.append("--set")
    if changed:
        raise no_effect(changed[0], "--resume keeps this job as it was written", "write a new job into another --out")


def _write_settings(folder: Path, experiment: degan.settings.Experiment) -> None:
    without_addresses = degan.settings.changed(experiment, peers=experiment.places)
    write_atomically(folder / JOB, degan.settings.dump(without_addresses))


def _options_of(script: Path) -> list[str]:
    """The user's options in an earlier job script, which follow its `--output`."""
    text = script.read_text(encoding="utf-8") if script.exists() else ""
    lines = [one for one in text.partition("#SBATCH --output=")[2].splitlines() if one.startswith("#SBATCH ")]
    return [word.replace("\\\\", "\\") for line in lines for word in shlex.split(line, comments=False)[1:]]


def render_script(
    experiment: degan.settings.Experiment,
    folder: Path,
    options: Sequence[str],
    words: Sequence[str] = (),
    python: str = sys.executable,
) -> str:
    """Render the job script; `words` are extra arguments for each worker."""
    return manifests.render(
        "job.sh",
        name=experiment.name,
        workers=experiment.places,
        folder=folder,
        output=_filename_pattern(folder / OUTPUT),
        options=options,
        python=python,
        words=words,
    )


def _filename_pattern(path: Path) -> str:
    """The pattern that Slurm expands to this path. It expands `%j` and the like, unless the pattern has a backslash."""
    text = str(path)
    return text.replace("\\", "\\\\") if "\\" in text else text.replace("%", "%%")


def _submit(script: Path, folder: Path, is_awaited: bool, log: Log) -> int:
    """Submit a job, and wait for it if asked. Raises UsageError."""
    migrate_job_script(script)
    result = processes.run(["sbatch", "--parsable", str(script)])
    if result.code:
        raise UsageError(f"sbatch refuses {script}: {' '.join(result.errors.split()) or result.code}")
    job = result.output.strip().partition(";")[0]
    # The tasks exchange their addresses there.
    (folder / slurm_queue.NODES / f"{job}-0").mkdir(parents=True, exist_ok=True)
    log.show(f"submitted as job {job}; its output is {folder / OUTPUT}")
    return _wait(job, folder, log) if is_awaited else 0


def _wait(job: str, folder: Path, log: Log) -> int:
    """Wait until a job has left the queue; returns the exit code."""
    with Interrupts() as interrupts:
        is_cancelled = False
        while slurm_queue.state_of(job):
            if interrupts.count and not is_cancelled:
                # All workers save after the same step, and the job stays in the queue until they have saved.
                processes.run(["scancel", job])
                is_cancelled = True
            interrupts.wait(POLL_S)
        if interrupts.count:
            return interrupts.exit_code
    if _has_finished(folder):
        return 0
    log.error(f"job {job} ended before the run had finished: {' '.join(processes.last_lines(folder / OUTPUT, 1))}")
    return 1


def _has_finished(folder: Path) -> bool:
    run = read_latest(folder) if any(folder.glob("w[0-9]*")) else None
    return run is not None and all((one.step or 0) >= (run.planned_steps or 0) for one in run.workers.values())
