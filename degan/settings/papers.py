"""The names of papers that `mode.name` takes. Each stands for a mode with that paper's settings.

A name is replaced when the settings are loaded, so workers, sites and stored runs see only the mode and plain values.
The values are those that define the algorithm; networks, rates and the size of a cohort stay with the experiment.
"""

from typing import Any

PAPERS: dict[str, dict[str, Any]] = {
    "degan": {
        "name": "partial_exchange",
        "exchange": "gradients",
        "own": "immediate",
        "reduce": "sum",
        "updates": "simultaneous",
    },
    "fegan": {"name": "federated", "sampling": "balanced", "weighting": "kl", "scheme": "exp", "local_steps": 30},
    "flgan": {"name": "federated", "sampling": "uniform", "weighting": "size", "local_steps": 30},
    "mdgan": {"name": "multi_discriminator", "batches": "log", "discriminator_steps": 1, "own_classes": False},
    "lipizzaner": {"name": "cellular", "neighbourhood": "von_neumann", "tournament": 2, "batches": 0, "skip": 1},
}
