"""Runners on a bus that a test provides, and the public ways into them."""

import weakref

from degan import assemble
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime.alone import AloneRunner
from degan.core.runtime.context import Context
from degan.core.runtime.graph.runner import GraphRunner
from degan.core.runtime.split_step import SplitStep
from degan.settings.graph import graph_of

ATTACHED = weakref.WeakKeyDictionary()


def silent(line):
    """A log that keeps nothing."""


def unguarded(cohort):
    """A `before_mask` that lets every sum leave."""


def new_runner(settings, learner, bus, peer_info=None, log=silent, facts=None, graph=None, **context):
    """The runner of the settings for the worker of a bus; `context` has more fields of `Context`."""
    kind = assemble.runner_of(settings.mode)
    program = assemble.program_of(settings, unguarded)
    if kind is AloneRunner:
        return AloneRunner(program, bus.worker, learner, log)
    context["deployment"] = assemble.deployment_of(settings)
    made = Context(settings, bus.worker, learner, facts or {}, peer_info or {}, log, outgoing_of(settings), **context)
    return (
        GraphRunner(program, made, bus, graph or graph_of(settings))
        if kind is GraphRunner
        else kind(program, made, bus)
    )


def split_step_of(runner):
    """The `SplitStep` of a runner's GAN, found as the fault injector finds it; call this before the first step."""
    learner = runner.context.learner
    if learner not in ATTACHED:
        learner.wrap(lambda part: isinstance(part, SplitStep) and ATTACHED.setdefault(learner, weakref.ref(part)))
        assert runner.driver.gan
    return ATTACHED[learner]()


def step_of(runner):
    """The step that a runner's algorithm is in."""
    return runner.driver.algorithm.t
