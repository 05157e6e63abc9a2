"""Gives a classifier or a custom model Adam's usual `betas`. The schema's default is for GANs."""

from typing import Any

from degan.settings.dotted import MISSING, value_of, with_values

KEY, ADAM_BETAS = "optimiser.betas", (0.9, 0.999)


def with_betas(data: dict[str, Any], stored: dict[str, Any]) -> dict[str, Any]:
    """An experiment file's blocks with `betas`; `stored` has the blocks of the resumed run, which keeps its own."""
    classifier, optimiser = data.get("classifier"), data.get("optimiser", {})
    if not isinstance(classifier, dict) or not isinstance(optimiser, dict) or "betas" in optimiser:
        return data
    if (earlier := value_of(stored, KEY, None)) is not None:
        return with_values(data, {KEY: earlier})

    name = classifier.get("name")
    takes_no_adam_steps = (
        name in ("script", "private")
        or (name == "pretrained" and not classifier.get("fine_tune"))
        or optimiser.get("algorithm", "adam") not in ("adam", "adamw")
    )
    may_train_gan = classifier.get("adversarial") or value_of(data, "mode.name", "") == "one_shot"
    if takes_no_adam_steps or may_train_gan:
        return data
    return with_values(data, {KEY: list(ADAM_BETAS)})


def without_gan_betas(data: dict[str, Any]) -> dict[str, Any]:
    """The blocks of a file whose GAN a classifier replaces, without the `betas` that were chosen for that GAN."""
    has_block = isinstance(data.get("optimiser"), dict)
    return with_values(data, {KEY: MISSING}) if has_block and data.get("model") else data
