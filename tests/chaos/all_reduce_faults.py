"""The faults of workers, nodes and networks with `mode.route: all_reduce`, and the death of an owner in mid-round."""

import signal
import time

import numpy as np

from tests.chaos import network_faults, redis_faults, worker_faults
from tests.chaos.trial import MARGIN_S, Scenario, Trial
from tests.chaos.worker_faults import LARGE, REDUCED_MODES, options

WEIGHTS, GRADIENTS, DILOCO = REDUCED_MODES


def owner_killed(mode: str, with_node: bool) -> Scenario:
    """It has written the first of its means, which the others may be reading."""
    survivors = [0, 2, 3]

    def run(trial: Trial) -> None:
        with trial.fleet(4, **options(mode, *LARGE)) as fleet:
            fleet.start_all(until_step=5)
            code = fleet.incarnation(1).end()
            killed_at = time.monotonic()
            if with_node:
                fleet.nodes[1].end()
            trial.expect(code == -signal.SIGKILL, f"it ended with {code}")
            fleet.until_log(0, "worker 1 is gone")
            fleet.advance(survivors, 10)
            trial.check_pause(fleet, survivors, killed_at, fleet.lease_s + MARGIN_S)
            fleet.incarnation(0).signal(signal.SIGUSR2)
            trial.check_codes(fleet, [fleet.incarnation(number).end() for number in survivors])

            repeated = [fleet.stats(number)[-1]["repeated_ballots"] for number in survivors]
            trial.expect(all(repeated), f"the death did not interrupt a round: {repeated}")
            step = fleet.checkpoints(0)[-1]
            first, *others = (fleet.weights(number, step) for number in survivors)
            is_same = all(np.array_equal(first[name], other[name]) for other in others for name in first)
            trial.expect(is_same, f"the survivors' weights differ at step {step}")
            trial.see(f"the survivors' weights are bitwise equal at step {step}" if is_same else "other weights")

    return Scenario(
        1,
        "an owner killed (-9) between its means" + ", with its Redis" * with_node,
        mode,
        "the others share its chunks, and get bitwise the same result",
        run,
        lambda draw: f"w1@step{draw.randint(12, 18)}.between_chunks:kill",
        is_quick=with_node and mode == DILOCO,
    )


def scenarios() -> list[Scenario]:
    return [
        *(owner_killed(mode, with_node) for mode in (GRADIENTS, DILOCO) for with_node in (False, True)),
        *(worker_faults.killed_and_late(mode, 0) for mode in REDUCED_MODES),
        worker_faults.frozen(WEIGHTS, 2),
        worker_faults.frozen(DILOCO, 10),
        worker_faults.slow("2", WEIGHTS),
        worker_faults.churn(WEIGHTS),
        worker_faults.churn(DILOCO),
        redis_faults.restarted(GRADIENTS, 1),
        redis_faults.reborn(WEIGHTS, 1),
        redis_faults.reborn(DILOCO, 6),
        network_faults.parted(WEIGHTS, [0]),
        network_faults.parted(GRADIENTS, [0], pauses=True),
        network_faults.parted(DILOCO, [0, 1]),
        network_faults.one_way(DILOCO),
        Scenario(
            12,
            "a bit flipped every 400 kB",
            GRADIENTS,
            "refused and counted, or asked again; goes on",
            lambda trial: network_faults.corrupted(trial, GRADIENTS),
        ),
    ]
