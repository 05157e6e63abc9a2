"""A script as the subject of a verdict (`degan.features.verdict.driver`): it runs again without peers.

Each such run has its files in `wN/without-peers/NAME`, and its output in `wN/without-peers/NAME.txt`.
`degan.features.script.without_peers` is its loop, and `degan.features.script.files.rerun` keeps its files apart.
"""

import contextlib
import os
import shutil
import signal
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import msgspec
import safetensors.torch

from degan.features.script import environment, rounds, without_peers
from degan.features.script import score_statistics as stored
from degan.features.script.evidence import ScoreTracker
from degan.features.script.files import rerun, summary
from degan.features.script.files.layout import notes
from degan.features.script.score_statistics import Scores
from degan.features.script.site import INITIAL, ScriptSite
from degan.features.script.without_peers import CHOICE, PLAN, PROGRESS, TEST, WEIGHTS, Name, RerunPlan, RerunProgress
from degan.features.verdict import own_models, personal
from degan.features.verdict import records as record
from degan.features.verdict.driver import NoVerdictError, Progress, Subject, why_not
from degan.features.verdict.records import ALONE, OfClass, Personal, Verdict
from degan.metrics import comparison
from degan.settings.schema.modes.optional import optional_settings
from degan.storage.artifacts.checkpoints import MODEL, Checkpoints
from degan.storage.runs.folder import OUT, WITHOUT_PEERS
from degan.storage.runs.lines import read_lines
from degan.storage.runs.records import as_finite
from degan.training.device import device_memory
from degan.utils.logs import EVENTS
from degan.utils.sweeper import removed_if_killed

POLL_S = 0.1
TEST_CASES_DIFFER = (
    "the script's test cases or their order differ between its runs; make them deterministic, or give patients="
)
TESTED_ON_VALIDATION = (
    "the script tests on its validation cases, on which the lone model is chosen; score other cases after the loop"
)
OWN_INITIAL = (
    "warning: this worker has not received the run's initial weights, so the lone model begins with the script's own; "
    "if only some sites load pretrained weights, the verdict includes their effect"
)


@contextlib.contextmanager
def subject(step: int, progress: Progress) -> Iterator[Subject]:
    """The script of this worker, after it has ended with the final model."""
    loop = rounds.current()
    assert loop is not None and loop.site is not None, "the script has run its loop in this worker"
    with tempfile.TemporaryDirectory(prefix="degan-") as folder, removed_if_killed(Path(folder)):
        yield _Reruns(loop.site, step, Path(folder), loop.evidence, progress)


def _saved_verdict(site: ScriptSite, step: int, test: Scores | None) -> Verdict | None:
    """Return the saved verdict if an earlier start had the same test result, to avoid training again."""
    saved = record.read(site.home)
    if saved is None or saved.overall is None or test is None or saved.step != step:
        return None
    metric, value = next(iter(test.values.items()))
    cases = saved.overall.samples + saved.overall.left_out
    is_same = (saved.overall.metric, saved.overall.together, cases) == (metric, value, len(test.patients))
    if saved.personal is not None and saved.personal.is_lone_by_default:
        return None
    return saved if is_same and (saved.personal is not None) == site.settings.run.personal else None


def _by_class(alone: Scores, together: Scores) -> list[OfClass]:
    """A row for each logit, named by its label. degan does not see which classes the script trains on."""
    if [one.cases for one in alone.by_class] != [one.cases for one in together.by_class]:
        return []
    pairs = enumerate(zip(alone.by_class, together.by_class, strict=True))
    return [OfClass(str(label), None, lone.cases, lone.accuracy, joint.accuracy) for label, (lone, joint) in pairs]


class _Reruns:
    """Runs the script of a site without peers; `folder` is for the files that it exchanges with these runs."""

    # The test scores of the joint and the lone model, once `compare` has them.
    _together: Scores
    _alone: Scores

    def __init__(self, site: ScriptSite, step: int, folder: Path, evidence: ScoreTracker, progress: Progress):
        self._site, self._step, self._folder, self._evidence, self._progress = site, step, folder, evidence, progress
        self._home = site.home / WITHOUT_PEERS
        self._final = Checkpoints(site.home / "checkpoints", keep=1).path(step) / MODEL

    def compare(self) -> Verdict:
        site, step, together = self._site, self._step, self._evidence.test
        if saved := _saved_verdict(site, step, together):
            return saved
        own_models.remove(site.home, "alone")
        own_models.remove(site.home, "personal")
        if (reason := why_not(site.settings, classes=0, sample_shape=())) or together is None:
            raise NoVerdictError(reason or self._evidence.why_no_test)
        if (reason := comparison.why_incomparable(together.rows, "together")) and not site.settings.run.personal:
            raise NoVerdictError(reason)
        self._together = together

        shutil.rmtree(self._home, ignore_errors=True)
        summary.keep_unseen(site.home, site.folder, self._loop_began_s())
        alone = self._run("alone", step)
        done = self._done()
        # If the last pass was the best one, selection on the validation cases gave the lone model no advantage.
        if done.is_tested_on_validation and (site.settings.run.personal or done.best_at != done.passes):
            raise NoVerdictError(TESTED_ON_VALIDATION)
        if isinstance(alone, str):
            raise NoVerdictError(alone)
        self._alone = alone

        overall = comparison.compare(alone.rows, together.rows, self._progress.tick)
        if isinstance(overall, str):
            return Verdict(step=step, why_not=overall)
        classes = _by_class(alone, together)
        verdict = Verdict(step=step, overall=overall, classes=classes, batches=done.passes, best_batches=done.best_at)
        return msgspec.structs.replace(verdict, foreign_files=site.foreign_files or msgspec.UNSET)

    def choose_personal(self) -> Personal:
        tested: Scores | str = without_peers.NO_VALIDATION
        names = safetensors.torch.load_file(self._folder / f"{ALONE}{WEIGHTS}").keys()
        joint = {name: one for name, one in safetensors.torch.load_file(self._final).items() if name in names}
        safetensors.torch.save_file(joint, self._folder / f"{personal.JOINT}{WEIGHTS}")
        if self._done().validated_at is not None:
            tested = self._run("personal", min(self._step, without_peers.tuning_passes(self._step) + 2))

        if isinstance(tested, str):
            chosen = personal.without_evidence(tested)
            source = personal.JOINT
            tested = self._together
        else:
            chosen = msgspec.json.decode((self._folder / CHOICE).read_bytes(), type=Personal)
            source = "personal"
        self._save("personal", source, **{own_models.CHOSEN_KEY: chosen.chosen})
        alone = self._alone.rows
        rows = alone if chosen.chosen == ALONE else tested.rows
        return personal.with_test(chosen, alone, self._together.rows, rows, self._progress.tick)

    def _run(self, name: Name, passes: int) -> Scores | str:
        """Rerun the script for about `passes` passes; returns its test scores, or why there are none."""
        site = self._site
        work = self._home.resolve() / name
        output = self._home / f"{name}.txt"
        initial = str(site.home / INITIAL) if (site.home / INITIAL).exists() else ""
        if name == ALONE and not initial:
            site.console.warn(OWN_INITIAL)
        validated_at = self._done().validated_at or 0
        plan = RerunPlan(name, self._step, site.learner.samples, validated_at, self._evidence.has_repeated, initial)
        plan.seconds = optional_settings(site.settings.mode).local_time_s
        (self._folder / PLAN).write_bytes(msgspec.json.encode(plan))
        (self._folder / PROGRESS).unlink(missing_ok=True)
        purpose, about = ("verdict", "") if name == ALONE else ("personal model", "about ")
        site.console.log(
            f"for the {purpose}, {Path(site.command[0]).name} runs again without peers: {about}{passes:,} more "
            f"{'pass' if passes == 1 else 'passes'}, with its files in {work}"
            + ("; this doubles the training time" if name == ALONE else "")
        )

        work.mkdir(parents=True, exist_ok=True)
        with device_memory.vacated():
            self._wait(work, purpose, passes)

        if not (path := self._folder / f"{name}{TEST}").exists():
            lines = output.read_text(errors="replace").strip().splitlines() if output.exists() else []
            site.console.warn(f"the run without peers has ended before its test: {''.join(lines[-1:])}; see {output}")
            # The verdict may be sent to others, so it must not contain the script's output.
            return f"the script has failed without peers; see {WITHOUT_PEERS}/{output.name} in the worker's folder"
        test = stored.read(path)
        if not test.is_comparable(self._together):
            return TEST_CASES_DIFFER
        if name == ALONE:
            self._save(name, name)
        return test

    def _wait(self, work: Path, purpose: str, passes: int) -> None:
        """Start the ranks, and wait until rank 0 exits or any rank fails."""
        ranks = int(os.environ.get("LOCAL_WORLD_SIZE", 1)) if environment.is_under_torchrun() else 1
        command = ["-m", rerun.__name__, str(work), str(self._loop_began_s()), *self._site.command]
        variables = environment.alone(self._folder, work / OUT)
        first, *others = children = environment.start_ranks(command, ranks, variables, cwd=self._site.folder)

        try:
            while first.poll() is None and not any(one.poll() for one in others):
                self._progress.show(min(1.0, self._done().passes / passes), purpose)
                time.sleep(POLL_S)
        finally:
            for child in children:
                # Each has its own process group, with its data loaders and the ranks that a Trainer has started.
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.killpg(child.pid, signal.SIGKILL)
                child.wait()

    def _done(self) -> RerunProgress:
        path = self._folder / PROGRESS
        return msgspec.json.decode(path.read_bytes(), type=RerunProgress) if path.exists() else RerunProgress()

    def _loop_began_s(self) -> float:
        """When this worker's loop began, before any resume. Without a note of that, the run's start."""
        if began := notes(self._site.home, "began"):
            return began[-1].time_s
        events = self._site.home / EVENTS
        times = [as_finite(line.get("time_s")) for line in (read_lines(events) if events.exists() else [])]
        return min([self._site.began_s, *filter(None, times)])

    def _save(self, name: own_models.LocalModelName, source: str, **values: str) -> None:
        weights = safetensors.torch.load_file(self._folder / f"{source}{WEIGHTS}")
        own_models.save(self._site.home, name, self._step, safetensors.torch.load_file(self._final) | weights, **values)
