"""Faults 18 to 20: connections that are cut again and again, nodes that cannot serve, a worker that is left alone."""

import contextlib
import io
import json
import signal
import time
from pathlib import Path

from tests.chaos import cuts
from tests.chaos.fleet import BASE, LEASE_S
from tests.chaos.trial import Scenario, Trial
from tests.support.servers import redis_server
from tests.support.unfit import KINDS, Unfit
from tests.support.workers import Worker

CUTS = 105
# The time of a start, which loads the data; a start that waits takes `connect_timeout_s`, 60 s.
START_S = 20.0


# --- 18: cut again and again ----------------------------------------------------------------------


def cut(workers: int) -> Scenario:
    def run(trial: Trial) -> None:
        with trial.fleet(workers, by_command=True) as fleet:
            result = cuts.run(fleet, CUTS)
        for fault in result.faults():
            trial.expect(False, fault)
        trial.see(f"steps in {cuts.STEP_S:g} s after the last cut: {result.steps}; ended in {result.stop_s:.1f} s")

    return Scenario(
        18,
        f"all connections cut {CUTS} times, {cuts.EVERY_S:g} s apart, {workers} workers",
        "partial_exchange",
        "all go on after the last cut; no descriptor, thread or socket more than before",
        run,
    )


# --- 19: a node that cannot serve -----------------------------------------------------------------


def unfit(kind: Unfit) -> Scenario:
    """As the worker's own node, as a peer's, and for the doctor."""

    def run(trial: Trial) -> None:
        with kind.start() as bad, redis_server() as good:
            refused(trial, "own", kind, [bad, good])
            if kind.is_seen_by_peers:
                refused(trial, "peer's", kind, [good, bad])
            asked(trial, kind, [bad, good])

    return Scenario(
        19,
        f"a node that cannot serve: {kind.name}",
        "partial_exchange",
        "worker and doctor refuse it at once, with cause and fix; exit code 2",
        run,
    )


def experiment(trial: Trial, peers: list[str], name: str) -> Path:
    file = trial.folder / f"{name}.yaml"
    text = BASE.format(name="chaos", peers=json.dumps(peers), mode="partial_exchange", lease_s=LEASE_S)
    # Large enough that 3 MiB of memory are too few.
    file.write_text(text.replace("hidden: 64", "hidden: 512"), encoding="utf-8")
    return file


def refused(trial: Trial, whose: str, kind: Unfit, peers: list[str]) -> None:
    began, file = time.monotonic(), experiment(trial, peers, whose)
    worker = Worker(["0", "--config", file, "--out", trial.folder / whose], trial.folder / f"{whose}.log")
    try:
        code = worker.end(START_S)
    finally:
        worker.kill()
    trial.see(f"{whose}: {code} after {time.monotonic() - began:.1f} s")
    trial.expect(code == 2, f"{whose}: it ended with {code}")
    last = worker.text.strip().splitlines()[-1:] or [""]
    trial.expect(kind.seen in last[0] and kind.fix in last[0], f"{whose}: {last[0][-300:]}")
    trial.expect("Traceback" not in worker.text and "secret" not in worker.text, f"{whose}: {worker.text[-300:]}")


def asked(trial: Trial, kind: Unfit, peers: list[str]) -> None:
    from launch import commands

    found = io.StringIO()
    with contextlib.redirect_stdout(found):
        code = commands.main(["doctor", str(experiment(trial, peers, "doctor")), "--json"])
    failed = [row for row in json.loads(found.getvalue()) if row["state"] == "fail"]
    trial.expect(code == 2, f"the doctor ended with {code}")
    trial.expect(any(kind.seen in row["seen"] and kind.fix in row["fix"] for row in failed), f"doctor: {failed}")


# --- 20: left alone -------------------------------------------------------------------------------


def left_alone(choice: str) -> Scenario:
    def run(trial: Trial) -> None:
        # With `stop` the worker waits for the timeout, with `go_on` it trains to the last step.
        settings = (f"bus.on_isolation={choice}", "connect_timeout_s=10", "run.steps=200")
        with trial.fleet(2, settings=settings, pace=1 if choice == "go_on" else 40) as fleet:
            fleet.start_all()
            fleet.incarnation(1).signal(signal.SIGKILL)
            killed = time.monotonic()
            code = fleet.incarnation(0).end(60)
            trial.see(f"exit code {code} after {time.monotonic() - killed:.1f} s")
            trial.expect(code == 3, f"it ended with {code}: {fleet.text(0)[-300:]}")
            last = fleet.text(0).strip().splitlines()[-1]
            trial.expect("alone since step" in last, f"its last line is {last}")

    return Scenario(
        20,
        f"the only other worker is killed (-9), bus.on_isolation: {choice}",
        "partial_exchange",
        "the worker that is left alone tells it last, and ends with exit code 3",
        run,
    )


def scenarios() -> list[Scenario]:
    return [
        cut(2),
        cut(3),
        *(unfit(kind) for kind in KINDS),
        *(left_alone(choice) for choice in ("stop", "go_on")),
    ]
