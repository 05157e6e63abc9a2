"""Fault 32: a worker of a stream by the clock is killed and rejoins, and the others do not pause."""

import signal
import time

from tests.chaos.fleet import LEASE_S
from tests.chaos.trial import Scenario, Trial

# Their product exceeds the lease.
PASS_S, SLACK = 0.75, 8
SETTINGS = (f"mode.local_time_s={PASS_S}", f"mode.slack={SLACK}", f"mode.parts={SLACK}", "mode.outer_momentum=0.3")


def killed_in_stream(route: str) -> Scenario:
    """The workers agree bitwise only after the last pass. So they stop, and resume with an end that is near."""
    everyone, others = [0, 1, 2], [0, 2]

    def run(trial: Trial) -> None:
        # The clock sets the pace. A slowed worker would sleep for several passes, which counts as a pause.
        with trial.fleet(3, mode="streaming_diloco", settings=(*SETTINGS, f"mode.route={route}"), pace=1) as fleet:
            fleet.start_all(until_step=2)
            code = fleet.incarnation(1).end(120)
            killed_at = time.monotonic()
            trial.expect(code == -signal.SIGKILL, f"it ended with {code}")
            fleet.advance(others, SLACK + 2)

            fleet.resume(1)
            fleet.until_log(1, "joins at", 120)
            fleet.until_step(1, max(map(fleet.step, others)) + SLACK + 2)
            trial.check_pause(fleet, others, killed_at, LEASE_S / 2)
            peers = [fleet.stats(number)[-1]["live_peers"] for number in everyone]
            trial.expect(peers == [2, 2, 2], f"they count {peers} live peers")
            trial.check_end(fleet)

            last = max(fleet.stats(number)[-1]["step"] for number in everyone) + 2
            for number in everyone:
                fleet.start(number, "--resume", "latest", has_faults=False, settings=(f"run.steps={last}",))
            trial.check_codes(fleet, [fleet.incarnation(number).end(120) for number in everyone])
            first, *rest = (fleet.weights(number, last) for number in everyone)
            is_equal = all((first[name] == other[name]).all() for other in rest for name in first)
            trial.expect(is_equal, "the final weights differ")
            trial.see(f"final weights {'equal' if is_equal else 'differ'} at pass {last}")

    return Scenario(
        32,
        f"a worker of a stream killed (-9), {route}",
        "streaming_diloco",
        "nobody pauses; it rejoins, and all end bitwise equal",
        run,
        lambda draw: f"w1@step{draw.randint(SLACK + 2, SLACK + 6)}:kill",
    )


def scenarios() -> list[Scenario]:
    return [killed_in_stream("direct"), killed_in_stream("all_reduce")]
