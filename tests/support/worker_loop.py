"""A worker's loop around a runner that a test has built."""

from types import SimpleNamespace

from degan.assemble import assemble
from degan.core.job.hooks import Site
from degan.core.job.loop import Loop
from degan.core.job.process.signals import Signals


def new_loop(setup, mode, out, checkpoints, steps, log, *callbacks, signals=None, hooks=()) -> Loop:
    """The loop with the plan of the settings, but with these hooks: only an incarnation starts its own."""
    site = Site(
        setup,
        out,
        SimpleNamespace(
            log=log,
            warn=log,
            warn_launcher=log,
            announce=lambda text: log(f"to the launcher: {text}"),
            record_weights=lambda fields: None,
        ),
        signals or Signals(),
    )
    return Loop(site, assemble(setup.settings)._replace(hooks=hooks), mode, checkpoints, steps, *callbacks)
