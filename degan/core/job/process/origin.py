"""What a worker inherits from its process, which may be a fork and may host other workers."""

import sys
from collections.abc import Sequence
from typing import Any, NamedTuple, TextIO

from degan.core.job.process.signals import ThreadSignals
from degan.settings import Experiment


class ProcessContext(NamedTuple):
    """What a worker inherits from its process.

    Attributes:
        command_line: the command that starts this worker, for its record.
        signals: a `degan.core.job.process.signals.ThreadSignals` for a worker that is a thread; None if it handles
            signals itself.
        stream: the standard error of a worker that is a thread; None for `sys.stderr`.
        settings: the experiment, if the process has read the file already.
        data: the data, a `degan.core.job.setup.LoadedData`, if the process has read it already.
    """

    command_line: Sequence[str] = tuple(sys.orig_argv)
    signals: ThreadSignals | None = None
    stream: TextIO | None = None
    settings: Experiment | None = None
    data: Any = None

    @property
    def is_thread(self) -> bool:
        """Whether the process has other workers too."""
        return self.signals is not None


# A dedicated process that has loaded nothing yet.
OWN_PROCESS = ProcessContext()
