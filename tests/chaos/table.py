"""All scenarios, in the order of the table of faults."""

from tests.chaos import (
    all_reduce_faults,
    byzantine_faults,
    data_faults,
    distant_faults,
    join_faults,
    network_faults,
    node_faults,
    redis_faults,
    secure_faults,
    stream_faults,
    worker_faults,
)
from tests.chaos.trial import Scenario

KINDS = (
    worker_faults,
    redis_faults,
    network_faults,
    data_faults,
    byzantine_faults,
    node_faults,
    secure_faults,
    all_reduce_faults,
    distant_faults,
    join_faults,
    stream_faults,
)


def scenarios() -> list[Scenario]:
    """Every scenario; the scenarios of a fault in the order of its file."""
    return sorted((one for kind in KINDS for one in kind.scenarios()), key=lambda one: one.number)
