"""The fork server of a site's service: it imports torch once for a series of experiments, and forks a worker for each.

It never reads data or runs an experiment's code, so nothing passes from one experiment to the next. The protocol is
that of `degan.worker.fork_server`. A request's `words` are its environment as JSON, its module, and the
arguments.
"""

import gc
import importlib
import json
import os
import sys
from collections.abc import Sequence
from multiprocessing.connection import Connection

from degan.core.job.process.origin import ProcessContext
from degan.worker import fork_server

# The first step of a torch.optim optimiser imports torch._dynamo, which takes seconds.
PRELOADED = (
    "torch",
    "torch._dynamo",
    "degan.core.job.incarnation",
    "degan.core.job.training_job",
    "degan.core.job.setup",
    "degan.core.runtime.rounds.runner",
    "degan.metrics.intervals",
    "degan.metrics.task_evaluator",
    "degan.training.tasks.task_learner",
)


def _run(calls: Sequence[fork_server.WorkerRequest], report: object) -> int:
    environment, module, *arguments = calls[0].words
    os.environ.update(json.loads(environment))
    main = importlib.import_module(f"{module}.__main__").main
    origin = [ProcessContext([sys.executable, "-m", module, *arguments])] if module == "degan.worker" else []
    return int(main(arguments, *origin))


def main(descriptor: int) -> None:
    """Serve until the service closes the connection with this file descriptor."""
    for module in PRELOADED:
        importlib.import_module(module)
    # The collector would write to each object, and so copy its memory into every fork.
    gc.freeze()
    fork_server.serve(Connection(descriptor), _run)


if __name__ == "__main__":
    main(int(sys.argv[1]))
    # Unloading torch takes a second of CPU.
    os._exit(0)
