"""Fault 31, between distant hosts: a worker that was not planned joins, and ends with the others' model."""

import time

from tests.chaos.distant_faults import DILOCO, DIRECT, GRADIENTS, check_return
from tests.chaos.trial import MARGIN_S, Scenario, Trial
from tests.chaos.worker_faults import options


def unplanned_join(mode: str, has_own_redis: bool) -> Scenario:
    """The new worker knows the address of worker 1, and the run key."""

    def run(trial: Trial) -> None:
        key = trial.folder / "run.key"
        key.touch(0o600)
        key.write_text("ab" * 32)
        settings = options(mode, "bus.max_workers=4", f"security.folder={trial.folder}")
        with trial.distant_fleet(2, spare_hosts=1, **settings) as fleet:
            fleet.start_all(until_step=10)
            began = time.monotonic()
            own = ["--redis", fleet.nodes[2].url] if has_own_redis else []
            fleet.start(2, "--join", fleet.nodes[1].url, *own)
            fleet.until_log(2, "this is worker 2")
            fleet.until_step(2, 1, 120)
            trial.check_pause(fleet, [0, 1], began, fleet.lease_s + MARGIN_S)
            check_return(trial, fleet, began)

    name = "an unplanned join" if has_own_redis else "an unplanned join, on a member's Redis"
    return Scenario(31, name, mode, "it takes the others' state, and trains with them", run)


def scenarios() -> list[Scenario]:
    return [unplanned_join(GRADIENTS, True), unplanned_join(DILOCO, False), unplanned_join(DIRECT, True)]
