"""Whether a run is active or how it ended, derived from its locks, its steps and its events."""

from collections.abc import Collection
from typing import Literal, NamedTuple

from degan.storage.runs import events, facts, lock
from degan.storage.runs.folder import Run, last_write_s
from degan.storage.runs.ranking import CHECKPOINTS, checkpoints_in
from degan.utils.locks import is_locked
from degan.utils.pid_files import holder


class RunState(NamedTuple):
    """A run at one moment.

    Attributes:
        why: why a worker has failed, even if the others have finished the run; otherwise "".
        step: the step of the furthest worker.
        steps: the planned number of steps, if known.
        left_s: the estimated remaining time of an active run, if its speed is known.
        last_write_s: when the run last wrote something, in seconds since 1970.
    """

    name: Literal["running", "finished", "stopped", "failed"]
    why: str
    step: int
    steps: int | None
    left_s: float | None
    changed_s: float


def run_state(run: Run, live: Collection[int] = ()) -> RunState:
    """Derive a run's state from the workers whose records are in its folder; the `live` ones train elsewhere."""
    states = {number: worker_state(run, number) for number in run.workers if number not in run.absent}
    state = RunState("stopped", "", facts.steps(run) or 0, run.planned_steps, None, last_write_s(run.folder))
    if training := [number for number, name in states.items() if name == "training" or number in live]:
        return state._replace(name="running", left_s=_remaining_s(run, training))
    why = _failure_reason(run, [number for number, name in states.items() if name == "stopped"])
    if "finished" in states.values():
        if any(_has_final_model(run, number) for number in states):
            state = state._replace(step=max(state.step, run.planned_steps or 0))
        return state._replace(name="finished", why=why)
    state = state._replace(step=max([state.step, *(stopped_at(run, number) or 0 for number in states)]))
    return state._replace(name="failed", why=why) if why else state


def worker_state(run: Run, number: int) -> Literal["training", "finished", "stopped"]:
    """The state of a worker; a failed worker counts as stopped."""
    pid = run.folder / f"w{number}" / "pid"
    # The lock detects a worker on another node of a job, whose process is not visible here.
    if holder(pid) is not None or is_locked(pid):
        return "training"
    end = events.worker_end_event(pid.parent)
    if end and end.name == "failed":
        return "stopped"
    steps = run.planned_steps or 0
    # A worker that was away at the end has the final model, but no statistics for the last step.
    has_model = _has_final_model(run, number)
    if (end and end.name == "finished") or (run.workers[number].step or 0) >= steps or has_model:
        return "finished"
    # If the folder is copied from other hosts while the run is active, the worker has no process here.
    if end or pid.exists() or not lock.is_held(run.folder):
        return "stopped"
    return "stopped" if number in _launcher_ends(run) else "training"


def stopped_at(run: Run, number: int) -> int | None:
    """The step of the checkpoint with which a worker has stopped; its last record may be of an earlier one."""
    home = run.folder / f"w{number}"
    if (end := events.worker_end_event(home)) is not None and end.step:
        return end.step
    # A worker that was killed during its stop may have saved an interim checkpoint.
    newest = max(checkpoints_in(home / CHECKPOINTS), default=0)
    return newest if newest > (run.workers[number].step or 0) else None


def _has_final_model(run: Run, number: int) -> bool:
    return (run.folder / f"w{number}" / "checkpoints" / f"{run.planned_steps or 0:06d}").is_dir()


def _launcher_ends(run: Run) -> dict[int, str]:
    """Map each worker whose end the launcher recorded, in order, to the reason; "" if it was stopped."""
    ends: dict[int, str] = {}
    for event in events.launcher_events(run.folder):
        if event.worker is not None and event.name in ("failed", "stopped"):
            ends.setdefault(event.worker, event.why)
    return ends


def _failure_reason(run: Run, unfinished: list[int]) -> str:
    """Why a worker has failed: its own message, or else the launcher's; "" if none has failed."""
    ends = _launcher_ends(run) if unfinished else {}
    # The first to die is the cause; the others may have failed for lack of that worker.
    numbers = [number for number in (*ends, *unfinished) if number in unfinished]
    worker_ends = {number: events.worker_end_event(run.folder / f"w{number}") for number in numbers}
    for number, end in worker_ends.items():
        name = run.name_of(number)
        if end and end.name == "failed":
            return end.why if end.why.startswith(("worker ", f"{name} ")) else f"{name}: {end.why}"
        if ends.get(number):
            return ends[number]
    for number, end in worker_ends.items():
        has_begun = (run.folder / f"w{number}" / "pid").exists()
        if has_begun and not end and number not in ends and not lock.is_held(run.folder):
            return f"{run.name_of(number)} has ended without a message: it was killed, or its machine went down"
    return ""


def _remaining_s(run: Run, training: list[int]) -> float | None:
    """The remaining time of the slowest worker, at the speed of its current incarnation."""
    if run.planned_steps is None:
        return None
    workers = [run.workers[number] for number in training]
    left_s = [(run.planned_steps - (worker.step or 0)) / rate for worker in workers if (rate := facts.rate(worker))]
    return max(0.0, *left_s) if left_s else None
