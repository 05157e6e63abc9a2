"""Computes, logs and saves a worker's verdict, for whatever has trained.

A `Subject` knows how to train without peers: `degan.features.verdict.baseline` has those of tasks and GANs, and a
script brings its own. By then the worker has saved its model and left its peers, so the training never waits for this.
"""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Protocol

import msgspec

from degan.core.job.hooks import Site
from degan.core.job.progress import LINE_S
from degan.errors import UsageError
from degan.features.verdict import model_advice, records, verdict_text
from degan.features.verdict.records import Personal, Verdict
from degan.settings.schema.data import All, Iid, Sample
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.models import OwnTask


class NoVerdictError(Exception):
    """There is no lone model to compare with. The message says why and what to do, and becomes the verdict."""


class Subject(Protocol):
    """A worker's joint model, and the way to train one without peers. Both methods may raise UsageError."""

    def compare(self) -> Verdict:
        """Train and save the lone model, and compare both on the test data. Raises NoVerdictError."""

    def choose_personal(self) -> Personal | None:
        """After `compare`: choose, save and test the personal model; None if this kind of model has none."""


def why_not(settings: Experiment, classes: int, sample_shape: tuple[int, ...]) -> str:
    """Explain why a run with these settings has no verdict, and what to do; "" if it has a verdict."""
    if settings.model is not None and not settings.conditional:
        return "the samples of an unconditional GAN have no labels to train a classifier on; set conditional: true"
    if classes < 2 and sample_shape != () and not isinstance(settings.classifier, OwnTask):
        return "the dataset has one class, so no classifier can be tested; sort it into two or more classes"
    if settings.max_workers == 1:
        return "the run has one worker, so nothing was trained together; raise peers"
    if settings.mode.traits.trains_alone:
        return "the workers of the local mode train alone; choose another mode.name"
    return ""


def compute(settings: Experiment, step: int, subject: AbstractContextManager[Subject]) -> Verdict:
    """The verdict on the model of `step`. Entering `subject` may raise NoVerdictError."""
    try:
        with subject as models:
            verdict = models.compare()
            if isinstance(settings.data.split, Iid | All | Sample) and not settings.is_script:
                verdict = msgspec.structs.replace(verdict, has_equal_shards=True)
            if settings.run.personal and verdict.personal is None:
                return msgspec.structs.replace(verdict, personal=models.choose_personal())
            return verdict
    except NoVerdictError as error:
        return Verdict(step=step, why_not=str(error))


class _StoppedError(Exception):
    """The worker was asked to end."""


class Progress:
    """Shows how far a worker's verdict is. Its methods cancel it if the worker was asked to end."""

    def __init__(self, site: Site):
        self._site = site
        self._purpose = ""
        self._next_line_s = 0.0

    def tick(self) -> None:
        if self._site.is_stopped():
            raise _StoppedError("the worker was asked to stop")

    def show(self, done: float, purpose: str = "verdict") -> None:
        self.tick()
        if purpose != self._purpose or time.monotonic() >= self._next_line_s:
            self._purpose = purpose
            self._next_line_s = time.monotonic() + LINE_S
            self._site.console.write_counter(purpose, f"computing the {purpose}: {done:.0%}")
            self._site.console.record_activity("baseline", done)


def conclude(site: Site, step: int, subject: Callable[[Progress], AbstractContextManager[Subject]], retry: str) -> None:
    """Compute, log and save the verdict. The model is saved, so a failure is only a warning, which ends in `retry`."""
    console = site.console
    console.record_activity("baseline")
    try:
        verdict = compute(site.workload.settings, step, subject(Progress(site)))
        verdicts = {verdict_text.THIS_WORKER: verdict}
        lines = [*verdict_text.cautions(verdicts), verdict_text.sentence(verdicts), *model_advice.notes(verdicts)]
        for line in filter(None, [*lines, model_advice.advice_text(verdicts)]):
            console.log(line)
        records.write(site.home, verdict)
    except (_StoppedError, UsageError, OSError) as error:
        console.warn(f"no verdict was saved: {error}; {retry}")
    finally:
        console.record_activity(None)
