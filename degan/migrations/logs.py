"""The lines of `events.jsonl` for a run that has no such file, from the log messages of the releases without one."""

import re
from pathlib import Path

from degan.storage.runs.folder import log_tail
from degan.storage.runs.lines import Line
from degan.utils.logs import strip_timestamp


def worker_events(folder: Path) -> list[Line]:
    events: list[Line] = []
    # Symptoms and progress may be logged after the end.
    for line in map(strip_timestamp, log_tail(folder, lines=10)):
        if line.startswith("degan.worker: "):
            events.append({"event": "failed", "why": line.removeprefix("degan.worker: ")})
        elif line.startswith("finished after "):
            events.append({"event": "finished"})
        elif line.startswith("stopped ") or line.endswith("stopping, as this worker was told to"):
            events.append({"event": "stopped"})
        elif line.startswith("starting"):
            events.append({"event": "started"})
    return events


def launcher_events(run: Path) -> list[Line]:
    events: list[Line] = []
    for line in map(strip_timestamp, log_tail(run)):
        if re.match(r"\d+ workers? (start|go on) ", line):
            events.append({"event": "started"})
        elif death := re.match(r"worker (\d+) (failed \(.*?\)|had died: .*|did not end cleanly \(.*?\))", line):
            events.append({"event": "failed", "worker": int(death[1]), "why": death[0]})
        elif kill := re.match(r"worker (\d+) was (killed: |still starting)", line):
            events.append({"event": "stopped", "worker": int(kill[1])})
    return events
