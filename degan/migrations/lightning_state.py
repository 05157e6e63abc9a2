"""Reads the state of a Lightning Trainer from a checkpoint of 0.3.0, which kept only the averaging callbacks."""

from typing import Any


def upgraded(saved: dict[str, Any]) -> dict[str, Any]:
    if "averages" not in saved:
        return saved
    (epoch, batches, is_validation_due, metrics), (all_batches, logged_steps) = saved["position"], saved["counters"]
    callbacks = {}
    for key, (state, ema, _) in saved["averages"]["callbacks"].items():
        count = {"n_averaged": ema.pop("n_averaged")} if ema else None
        weights = {name.removeprefix("module."): one for name, one in (ema or {}).items()}
        callbacks[key] = state, count and {"state_dict": weights, "averaging_state": count}
    position = epoch, batches, {} if is_validation_due else metrics or {}
    counters = all_batches, {"_batches_that_stepped": logged_steps}
    return {**saved, **saved["averages"], "position": position, "counters": counters, "callbacks": callbacks}
