"""The former names of settings, for the reference page."""

from __future__ import annotations

# Old path -> path of today; None where the setting is gone.
RENAMED: dict[str, str | None] = {
    "mode.partial_exchange.carry": "mode.partial_exchange.exchange",
    "mode.partial_exchange.hostile": "mode.partial_exchange.byzantine",
    "mode.federated.hostile": "mode.federated.byzantine",
    "mode.multi_discriminator.hostile": "mode.multi_discriminator.byzantine",
    "bus.strikes": "bus.offences",
    "mode.partial_exchange.remote": None,
    "bus.minority": None,
}

# Path -> old value -> value of today.
RENAMED_VALUES: dict[str, dict[str, str]] = {
    "mode.partial_exchange.own": {"fresh": "immediate", "published": "delayed"},
}
