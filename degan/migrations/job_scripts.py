"""Updates the Slurm job script in a run folder of degan 0.3 or earlier, which calls a module that has moved since."""

from pathlib import Path

from degan.utils.atomic import write_atomically

OLD_CALL, CALL = " -m launch.batch ", " -m degan.worker.batch "


def migrate_job_script(script: Path) -> None:
    """Rewrite the script in place if it has the old call. Slurm reads the file itself, so this cannot be in memory."""
    text = script.read_text(encoding="utf-8")
    if OLD_CALL in text:
        write_atomically(script, text.replace(OLD_CALL, CALL), mode=0o755)
