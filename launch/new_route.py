"""Decides whether `launch new` writes `mode.route: all_reduce`.

The route saves bytes, and costs votes and round trips. `python -m benchmarks.large_model links` measures both: on one
machine there is no link to relieve, and between hosts the saved bytes must take longer than the votes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import degan.settings
from degan.errors import SettingsError
from degan.settings.schema.modes.all_reduce import ALL_REDUCE
from degan.settings.schema.modes.federated import Federated
from degan.settings.schema.modes.partial_exchange import PartialExchange

# What the busiest worker must receive less in a round; it takes 80 ms at 100 Mbit/s.
MIN_SAVED_BYTES = 1_000_000
# Whether another algorithm fits the route shows only when it is rehearsed.
ALGORITHMS = ("partial_exchange", "federated", "diloco")
VALUE_BYTES = {"raw": 4, "float16": 2, "bfloat16": 2}


def route_settings(experiment: Mapping[str, Any], values: int) -> dict[str, str]:
    """The route to add to an experiment's `mode`; empty if the all-reduce does not pay, or does not fit the settings.

    Args:
        experiment: as parsed from its file.
        values: the size of the model; 0 if it is unknown.
    """
    if not isinstance(experiment["peers"], list) or experiment["mode"]["name"] not in ALGORITHMS:
        return {}
    route = {"route": ALL_REDUCE}
    try:
        settings = degan.settings.build({**experiment, "mode": experiment["mode"] | route})
    except SettingsError:
        return {}

    mode, workers = settings.mode, settings.workers
    assert isinstance(mode, PartialExchange | Federated), "only these have a route"
    parts = int(mode.parts) if isinstance(mode, PartialExchange) else 1
    round_bytes = values * VALUE_BYTES.get(mode.codec, 1) / parts
    saved_bytes = (workers - 1 - 2 * (workers - 1) / workers) * round_bytes
    return route if saved_bytes >= MIN_SAVED_BYTES else {}
