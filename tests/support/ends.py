"""Whole runs of workers that speak after their last step, in threads."""

from degan import assemble
from degan.assemble import build_setup
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.context import Context
from degan.core.runtime.final_exchange.bundle import FOLDER
from degan.core.runtime.final_exchange.bundles import RECORD_FILE
from degan.storage.artifacts.checkpoints import Checkpoints
from degan.storage.runs.lines import read_object
from tests.support.fleets import in_threads
from tests.support.memory_bus import still_hub
from tests.support.worker_loop import new_loop


class Killed(KeyboardInterrupt):
    """Ends a worker anywhere, in its algorithm too."""


def live(settings, out, workers=None, change=lambda worker, mode: None, tell=lambda worker, text: None, hub=None):
    """One incarnation of some workers, by default of all; returns the mode of each."""
    workers, hub = range(settings.workers) if workers is None else workers, hub or still_hub()
    setups = {worker: build_setup(settings, worker) for worker in workers}
    modes, incarnation = {}, f"{len(hub.streams)}-{len(hub.states)}"
    for worker, setup in setups.items():
        home = out / f"w{worker}"
        home.mkdir(parents=True, exist_ok=True)
        context = Context(
            *(settings, worker, setup.learner, setup.facts, setup.peer_info, lambda line: None),
            outgoing_of(settings),
            deployment=assemble.deployment_of(settings),
            home=home,
            evaluator=setup.evaluator,
            shard=setup.shard,
            tell=lambda text, worker=worker: tell(worker, text),
        )
        others = tuple(other for other in range(settings.workers) if other != worker)
        modes[worker] = assemble.runner_of(settings.mode)(
            assemble.program_of(settings),
            context,
            hub.bus(worker, others, f"{incarnation}-{worker}"),
            read_object(home / FOLDER / RECORD_FILE),
        )
        change(worker, modes[worker])

    def one(worker):
        checkpoints = Checkpoints(out / f"w{worker}" / "checkpoints", 2)
        try:
            new_loop(setups[worker], modes[worker], out, checkpoints, checkpoints.intact_steps(), print).run()
        except Killed:
            # Its lease ends.
            modes[worker].close()

    try:
        in_threads([lambda worker=worker: one(worker) for worker in modes], timeout_s=600)
    finally:
        for mode in modes.values():
            mode.close()
    return modes
