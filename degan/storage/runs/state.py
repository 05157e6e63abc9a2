"""Whether a run and its workers are active or how they ended, derived from the locks, the steps and the events.

The pages and `degan status` take their states from here. A launcher knows exit codes, and records them as events.
"""

from collections.abc import Collection
from pathlib import Path
from typing import Literal, NamedTuple

from degan.settings.schema.run import UNLIMITED_STEPS
from degan.storage.runs import events, facts, lock
from degan.storage.runs.events import LifecycleEvent
from degan.storage.runs.folder import Run, last_write_s
from degan.storage.runs.ranking import CHECKPOINTS, checkpoints_in
from degan.utils.locks import is_locked
from degan.utils.pid_files import holder

FAILURES = ("died", "alone")


class WorkerState(NamedTuple):
    """A worker at one moment.

    Attributes:
        name: starting, training, finished, stopped, one of `FAILURES`, or one of `events.POLLED_ENDS`.
        why: a sentence that names the worker and the cause of its failure or absence; otherwise "".
        saved: the step of the checkpoint with which it has ended; its last record may be of another one.
        is_requested: whether it was asked to stop.
        is_frozen: whether its process exists on this host, but does not answer.
        is_awaited: whether the lease of such a worker still lasts.
    """

    name: str
    why: str = ""
    saved: int | None = None
    is_requested: bool = False
    is_frozen: bool = False
    is_awaited: bool = False

    @property
    def is_active(self) -> bool:
        return self.name in ("starting", "training")


class RunState(NamedTuple):
    """A run at one moment.

    Attributes:
        why: why a worker has failed, even if the others have finished the run; otherwise "".
        step: the step of the furthest worker.
        steps: the planned number of steps, if known.
        left_s: the estimated remaining time of an active run, if its speed is known.
        changed_s: when the run last wrote something, in seconds since 1970.
        minutes: the spent and the total minutes, if `run.minutes` limits the run.
        is_starting: whether all workers are, so that the records are those of an earlier start.
    """

    name: Literal["running", "finished", "stopped", "failed"]
    why: str
    step: int
    steps: int | None
    left_s: float | None
    changed_s: float
    minutes: tuple[float, float] | None = None
    is_starting: bool = False


def run_state(run: Run, live: Collection[int] = ()) -> RunState:
    """Derive a run's state from the workers whose records are in its folder; the `live` ones train elsewhere."""
    states = worker_states(run, live)
    steps = None if run.planned_steps == UNLIMITED_STEPS else run.planned_steps
    state = RunState("stopped", "", facts.steps(run) or 0, steps, None, last_write_s(run.folder), _minutes(run))
    if training := [number for number, one in states.items() if one.name == "training"]:
        return state._replace(name="running", left_s=_remaining_s(run, state, training))
    if any(one.is_active or one.is_frozen for one in states.values()):
        return state._replace(name="running", is_starting=all(one.is_active for one in states.values()))

    # The first to die is the cause; the others may have failed for lack of that worker.
    in_order = [states[number] for number in (*events.recorded_ends(run.folder), *states) if number in states]
    why = next((one.why for one in in_order if one.name in FAILURES), "")
    if any(one.name == "finished" for one in states.values()):
        if any(_has_final_model(run, number) for number in states):
            state = state._replace(step=max(state.step, run.planned_steps or 0))
        return state._replace(name="finished", why=why)
    step = max((one.saved or run.workers[number].step or 0 for number, one in states.items()), default=state.step)
    return state._replace(name="failed" if why else "stopped", why=why, step=step)


def worker_states(run: Run, live: Collection[int] = ()) -> dict[int, WorkerState]:
    """The states of the workers whose records are in the folder; the `live` ones train elsewhere."""
    ends = events.recorded_ends(run.folder)
    return {
        number: WorkerState("training") if number in live else _worker_state(run, number, ends.get(number))
        for number in run.workers
        if number not in run.absent
    }


def _worker_state(run: Run, number: int, seen: LifecycleEvent | None) -> WorkerState:
    """`seen` is the end that the launcher has recorded."""
    home = run.folder / f"w{number}"
    pid = home / "pid"
    name = run.name_of(number)
    is_here = holder(pid) is not None
    if is_here and (silent_s := events.silence_s(home)):
        is_awaited = run.experiment is not None and silent_s < run.experiment.bus.lease_s
        return WorkerState("no answer", f"{name} does not answer", is_frozen=True, is_awaited=is_awaited)
    # The lock detects a worker on another node of a job, whose process is not visible here.
    if is_here or is_locked(pid):
        return WorkerState("training")

    end = events.worker_end_event(home)
    own_end = end.name if end else ""
    seen_end = seen.name if seen else ""
    if lock.is_held(run.folder):
        if events.is_starting(run.folder):
            return WorkerState("starting")
        # The launcher would have seen it end. If it is extended, its records look complete until it has loaded.
        if seen is None and events.has_process(home):
            return WorkerState("training")

    # A worker may die after its last line. One that was away at the end has the final model, but no such line.
    has_last_line = (run.workers[number].step or 0) >= (run.planned_steps or 0)
    is_complete = (has_last_line and seen_end not in ("lost", "failed")) or _has_final_model(run, number)
    if own_end == "finished" or (is_complete and own_end != "failed"):
        return WorkerState("finished")

    if end and own_end == "failed":
        why = end.why if end.why.startswith(("worker ", f"{name} ")) else f"{name}: {end.why}"
    elif seen and seen_end in events.POLLED_ENDS:
        return WorkerState(seen_end, seen.why)
    elif seen and (seen_end in ("failed", "alone") or (seen_end == "lost" and not end)):
        why = seen.why or f"{name} died"
    elif end or seen:
        return WorkerState("stopped", saved=stopped_at(home), is_requested=True)
    elif lock.is_held(run.folder):
        # The launcher records a death. If the folder is copied from other hosts, the worker has no process here.
        return WorkerState("stopped" if pid.exists() else "training")
    elif pid.exists():
        why = f"{name} has ended without a message: it was killed, or its machine went down"
    else:
        return WorkerState("stopped", saved=_interim_step(run, number))
    return WorkerState("alone" if seen_end == "alone" else "died", why, _interim_step(run, number))


def stopped_at(home: Path) -> int | None:
    """The step that a worker keeps after a request to stop, and that `--step` accepts; None without a checkpoint."""
    if (end := events.worker_end_event(home)) is not None and end.step:
        return end.step
    return max(checkpoints_in(home / CHECKPOINTS), default=None)


def _interim_step(run: Run, number: int) -> int | None:
    """A worker that was killed during its stop may have saved a later step than it has logged."""
    newest = stopped_at(run.folder / f"w{number}") or 0
    return newest if newest > (run.workers[number].step or 0) else None


def _has_final_model(run: Run, number: int) -> bool:
    return (run.folder / f"w{number}" / "checkpoints" / f"{run.planned_steps or 0:06d}").is_dir()


def _minutes(run: Run) -> tuple[float, float] | None:
    if run.experiment is None or not (limit := run.experiment.run.minutes):
        return None
    steps = run.experiment.run.steps
    if steps != UNLIMITED_STEPS and run.planned_steps == steps:
        # The steps run out first.
        return None
    spent_s = max(map(facts.wall_s, run.workers.values()), default=0.0)
    return min(spent_s / 60, limit), limit


def _remaining_s(run: Run, state: RunState, training: list[int]) -> float | None:
    """The rest of the minutes, or the remaining time of the slowest worker at the speed of its current incarnation."""
    limits_s = []
    if state.minutes is not None:
        spent, total = state.minutes
        limits_s.append(60 * (total - spent))
    is_timed = state.minutes is not None and run.experiment is not None and not run.experiment.run.epochs
    if state.steps is not None and not is_timed:
        workers = [run.workers[number] for number in training]
        if left_s := [(state.steps - (one.step or 0)) / rate for one in workers if (rate := facts.rate(one))]:
            limits_s.append(max(0.0, *left_s))
    return min(limits_s, default=None)
