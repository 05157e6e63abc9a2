"""Faults 28 to 30, between distant hosts: a worker that hangs, a host that is cut off, and hosts that are silent.

Each worker has a network namespace with its Redis (`Trial.distant_fleet`). All rows end with equal models.
"""

import time

from peers.bus.redis.client import SOCKET_TIMEOUT_S
from tests.chaos.fleet import Fleet
from tests.chaos.trial import MARGIN_S, Scenario, Trial
from tests.chaos.worker_faults import REDUCED_MODES, options

_, GRADIENTS, DILOCO = REDUCED_MODES
DIRECT = "slack 0 gradients"
STALL_S, HANG_S = 8, 25
OUTAGE_LEASES = 5
# A silent host gives no error, so a request to it ends only by its timeout.
SILENCE_S = 2 * SOCKET_TIMEOUT_S
# From the moment at which a worker can rejoin until it trains with the others.
REJOIN_S = 15.0


def until_together(fleet: Fleet, numbers: list[int]) -> float:
    """Wait until these workers count each other as live, and are at the same step; returns when that was."""

    def is_together() -> bool:
        for number in numbers:
            assert fleet.is_alive(number), f"worker {number} has ended:\n{fleet.text(number)[-600:]}"
        lines = [fleet.stats(number)[-1] for number in numbers]
        steps = [line["step"] for line in lines]
        return max(steps) - min(steps) <= 2 and all(line["live_peers"] == len(numbers) - 1 for line in lines)

    fleet.wait(is_together, f"workers {numbers} to train together", 120)
    return time.monotonic()


def check_return(trial: Trial, fleet: Fleet, since: float) -> None:
    """The workers that were away are back in time, and all end with the same model."""
    everyone = list(range(fleet.workers))
    took_s = until_together(fleet, everyone) - since
    trial.see(f"all together after {took_s:.1f} s")
    trial.expect_within(took_s, REJOIN_S, "all were together after")
    fleet.advance(everyone, 10)
    trial.check_end(fleet, is_alike=True)


def hang(mode: str) -> Scenario:
    """The lease of worker 1 stays valid, so only its lack of progress shows the fault."""
    others = [0, 2]

    def run(trial: Trial) -> None:
        with trial.distant_fleet(3, **options(mode, f"bus.stall_timeout_s={STALL_S}")) as fleet:
            fleet.start_all()
            step = fleet.faults.faults[0].step
            fleet.until_step(1, step - 1)
            began = time.monotonic()
            for number in others:
                fleet.until_step(number, step + 10)
            trial.expect_within(time.monotonic() - began, HANG_S, "the others were ten steps further after")
            trial.check_pause(fleet, others, began, STALL_S + fleet.lease_s + MARGIN_S)

            check_return(trial, fleet, began + HANG_S)
            trial.expect("joins at" in fleet.text(1), "it was not left out, or did not take the others' state")

    return Scenario(
        28,
        f"training hangs for {HANG_S} s, the heartbeat lives",
        mode,
        f"the others pause at most {STALL_S} s and a lease; it rejoins when it wakes",
        run,
        lambda draw: f"w1@step{draw.randint(12, 18)}:hang:{HANG_S}s",
    )


def outage(mode: str) -> Scenario:
    """Worker 0 and its Redis keep running, but no packet enters or leaves their host."""
    others = [1, 2]

    def run(trial: Trial) -> None:
        # Without `min_peers` the lone worker would outrun the others, which wait for each other.
        with trial.distant_fleet(3, **options(mode, "bus.min_peers=1")) as fleet:
            fleet.start_all(until_step=10)
            cut_at = time.monotonic()
            fleet.wire.change(0, is_silent=True)
            fleet.wait(lambda: time.monotonic() > cut_at + OUTAGE_LEASES * fleet.lease_s, "the end of the outage")
            until_together(fleet, others)
            fleet.advance(others, 10)
            trial.check_pause(fleet, others, cut_at, fleet.lease_s + SILENCE_S + MARGIN_S)

            fleet.wire.change(0, is_silent=False)
            check_return(trial, fleet, time.monotonic())

    return Scenario(
        29, f"a host is cut off for {OUTAGE_LEASES} leases", mode, "the others continue; it rejoins by itself", run
    )


def silent_hosts(mode: str) -> Scenario:
    """Hosts 2 and 3 are switched off. Then worker 1 is killed and restarted, and at last the two hosts return."""
    silent = [2, 3]

    def run(trial: Trial) -> None:
        with trial.distant_fleet(4, **options(mode, "bus.on_isolation=go_on")) as fleet:
            fleet.start_all(until_step=25)
            for number in silent:
                fleet.wire.change(number, is_silent=True)
                fleet.incarnation(number).kill()
            until_together(fleet, [0, 1])
            fleet.incarnation(1).kill()
            until_together(fleet, [0])

            resumed_at = time.monotonic()
            fleet.resume(1)
            fleet.until_log(1, "joins at", 120)
            took_s = until_together(fleet, [0, 1]) - resumed_at
            trial.see(f"rejoined in {took_s:.1f} s beside the silent hosts")
            trial.expect_within(took_s, REJOIN_S + SOCKET_TIMEOUT_S, "beside the silent hosts it rejoined in")

            returned_at = time.monotonic()
            for number in silent:
                fleet.wire.change(number, is_silent=False)
                fleet.resume(number)
            check_return(trial, fleet, returned_at)

    return Scenario(30, "a rejoin beside two silent hosts", mode, "the silent hosts cost it one timeout", run)


def scenarios() -> list[Scenario]:
    return [
        *(hang(mode) for mode in (GRADIENTS, DILOCO, DIRECT)),
        *(outage(mode) for mode in (DILOCO, DIRECT)),
        *(silent_hosts(mode) for mode in (GRADIENTS, DIRECT)),
    ]
