"""Default settings for the pretrained classifier."""

from typing import Any

# Small, because the backbone has no normalisation layers and the linear discriminant head has large weights.
FINE_TUNING_LR = 1e-5
# A worker connects to its peers only after it has extracted its features.
CONNECT_TIMEOUT_S = 600
# The validation fraction that `degan new` sets for a task, for selecting its personal model.
VALIDATION_FRACTION = 0.2


def with_defaults(data: dict[str, Any]) -> dict[str, Any]:
    """Add the defaults to an experiment file's blocks: one round of all workers, or a fine-tuning learning rate."""
    classifier = data.get("classifier")
    if not isinstance(classifier, dict) or classifier.get("name") != "pretrained":
        return data

    defaults: dict[str, dict[str, Any]] = {"optimiser": {"lr": FINE_TUNING_LR}}
    if classifier.get("fine_tune") is not True:
        defaults["run"] = {"steps": 1}
        mode = data.get("mode", {})
        if isinstance(mode, dict) and mode.get("name", "federated") == "federated":
            defaults["mode"] = {"name": "federated", "fraction": 1.0, "local_steps": 1}
    blocks = {key: data.get(key, {}) for key in defaults}
    return (
        {"connect_timeout_s": CONNECT_TIMEOUT_S}
        | data
        | {key: defaults[key] | block for key, block in blocks.items() if isinstance(block, dict)}
    )
