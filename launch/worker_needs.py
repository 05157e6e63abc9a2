"""What a run's workers need from any launcher. `launch.local.plan.needs_of` derives it from the settings."""

from collections.abc import Mapping
from typing import NamedTuple


class WorkerNeeds(NamedTuple):
    """The defaults are those of degan's own training loop.

    Attributes:
        runs_alone: whether each worker needs a fresh process.
        why_unchecked: why the launcher can neither check nor prepare the data; "" if it can.
        shares_cores: the number of processes among which this machine's cores are divided; 0 for one thread each.
        survives_errors: whether the others continue after a worker's error.
        slurm_environment: overrides the variables of a Slurm task.
        data_notices: lines for the user, before a local run starts.
    """

    runs_alone: bool = False
    why_unchecked: str = ""
    shares_cores: int = 0
    survives_errors: bool = False
    slurm_environment: Mapping[str, str] = {}
    data_notices: tuple[str, ...] = ()
