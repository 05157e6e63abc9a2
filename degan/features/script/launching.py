"""What the workers of a script need from a launcher. No torch."""

from degan.settings import Experiment
from launch.worker_needs import WorkerNeeds

# A script would mistake the job's other tasks for its ranks. Lightning ignores Slurm in a job with this name.
SINGLE_TASK_ENV = {"SLURM_JOB_NAME": "interactive", "SLURM_NTASKS": "1", "SLURM_NPROCS": "1", "SLURM_PROCID": "0"}


def needs(settings: Experiment) -> WorkerNeeds:
    same_data = (
        f"all {settings.places} workers run the same script, and degan does not split its data; give each its own "
        "degan.data_root() or {data_root} by --set data.root=[A,B], or split by $DEGAN_WORKER"
    )
    return WorkerNeeds(
        runs_alone=True,
        why_unchecked="only the running script has them",
        shares_cores=settings.workers * settings.script.ranks,
        # With a secure sum, the others would wait forever for the failed site.
        survives_errors=not settings.privacy.has_secure_sum,
        slurm_environment=SINGLE_TASK_ENV,
        data_notices=(same_data,) if settings.places > 1 and not settings.data.site_roots else (),
    )
