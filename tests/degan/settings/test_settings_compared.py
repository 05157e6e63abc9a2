"""Each setting is changed at one worker and at a resume, and is accepted or refused as docs/settings.md promises."""

import contextlib
import json
import re
from collections.abc import Callable, Iterator
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, get_args

import pytest

import degan.settings
from degan.errors import SettingsError, UsageError
from degan.settings import Experiment
from degan.storage.artifacts.checkpoints import Checkpoint, check_same_experiment
from launch.local.plan import check_same_settings
from tests.degan.settings.test_settings_ranges import TABLE
from tests.support.leaves import TEACHER, leaves, plain, read
from tests.support.meetings import disagreement

PAGE = " ".join((Path(__file__).parents[3] / "docs" / "settings.md").read_text(encoding="utf-8").split())


def listed(opening: str) -> list[str]:
    """The settings in the rest of the page's sentence."""
    (sentence,) = re.findall(rf"{opening} (.*?)\. ", PAGE)
    return re.findall(r"`(.*?)`", sentence)


PRIVATE = listed("All workers must agree on all settings except")
MAY_RISE = listed("You may raise")
FREE_BY_HAND = listed("without a launcher may also change")
UNUSED = {name: listed(f"A {name} does not use") for name in ("GAN", "classifier", "model with a discriminator")}

CLASSIFIER = {"model": None, "classifier": TEACHER}
SITES = {"name": "folder", "split": {"kind": "own"}}
# A setting that belongs to no kind is changed for each of these that takes it.
LEARNERS = [
    {"model": {"name": "mlp"}, "classifier": None},
    CLASSIFIER | {"data": SITES},
    CLASSIFIER | {"classifier": {"name": "task", "adversarial": True}},
    CLASSIFIER | {"mode": {"name": "one_shot", "by": {"kind": "generators"}}},
]
VALUES = (True, False, 2, 3, 0.25, 64, "x", ["x"], [3], ["lean"])
# The blocks without which a setting cannot change alone, beyond those of `plain`.
NEEDS: dict[str, dict[str, Any]] = {
    "bus.share": {"mode": {"name": "partial_exchange", "route": "all_reduce"}},
    "bus.max_workers": {"bus": {"begin_with": 2}},
    "classifier[pretrained].fine_tune": {"mode": {"name": "local"}, "run": {"steps": 1}},
    "data.fold": {"data": SITES | {"folds": 5}},
    "data.folds": {"data": SITES | {"folds": 5}},
    "mode[federated].route": {"mode": {"name": "federated", "fraction": 1}},
    "mode[partial_exchange].lookahead_scale": {
        "mode": {"name": "partial_exchange", "exchange": "gradients", "own": "lookahead"}
    },
    "run.minutes": {"run": {"minutes": 3}},
    "run.epochs": {"run": {"epochs": 3}},
    "privacy.epsilon": {"model": {"name": "private"}, "privacy": {"epsilon": 3}},
    "privacy.secure_sum": {"privacy": {"secure_sum": 3}, "bus": {"begin_with": 4, "min_peers": 3}},
    "recipe": {"fitted": []},
    **{f"recipe_{key}": {"recipe": "photos", "fitted": []} for key in ("exchange", "frechet", "minutes", "steps")},
    "run.evaluate_only": CLASSIFIER | {"data": SITES, "run": {"steps": 1}},
}
# Inherited settings of which a mode refuses any other value.
FIXED = {"mode[streaming_diloco].lookahead_scale"}


def literals(kind: Any) -> list[Any]:
    return [kind] if isinstance(kind, str | int) else [value for inner in get_args(kind) for value in literals(inner)]


def with_value(block: dict[str, Any], key: str, value: Any) -> dict[str, Any]:
    name, _, rest = key.partition(".")
    return block | {name: with_value(block.get(name, {}), rest, value) if rest else value}


def changes(path: str) -> Iterator[tuple[Experiment, Experiment]]:
    """Pairs of valid experiments that differ in this setting."""
    leaf = leaves()[path]
    values = [*literals(leaf.kind), *(TABLE[path].good if path in TABLE else ()), *VALUES]
    smallest = plain(path) | NEEDS.get(path, {})
    others = [] if "[" in path or path in NEEDS else [smallest | learner for learner in LEARNERS]
    for blocks in [smallest, *(one for one in others if {"classifier": None} | smallest != one)]:
        try:
            before = degan.settings.build(blocks)
        except SettingsError:
            continue

        for value in (value for value in values if value != read(before, path) and (value or path not in MAY_RISE)):
            with contextlib.suppress(SettingsError):
                after = degan.settings.build(with_value(blocks, leaf.key, value))
                if read(after, path) != read(before, path):
                    yield before, after
                    break


def promised(path: str, before: Experiment, after: Experiment) -> tuple[bool, bool, bool]:
    """Whether a peer, a resuming launcher and a resuming worker must refuse the change."""
    key = leaves()[path].key
    learner = "GAN" if before.model else "model with a discriminator" if before.is_paired else "classifier"
    has_generators = getattr(before.mode, "has_generators", False)
    if key in PRIVATE or (key in UNUSED[learner] and not has_generators):
        return False, False, False
    return (
        key != "data.batch_size" or before.splits_one_dataset,
        key not in MAY_RISE or read(after, path) < read(before, path),
        not any(fnmatch(key, pattern) for pattern in FREE_BY_HAND),
    )


def refusal(check: Callable[..., None], *arguments: Any) -> str:
    try:
        check(*arguments)
    except UsageError as error:
        return str(error)
    return ""


def refusals(before: Experiment, after: Experiment) -> tuple[str, str, str]:
    """What each of the three says; empty if it accepts the change."""
    checkpoint = Checkpoint(3, {}, {}, {}, json.loads(json.dumps(degan.settings.agreed(before))))
    return (
        " ".join(disagreement(before, after)),
        refusal(check_same_settings, before, after, Path("run")),
        refusal(check_same_experiment, checkpoint, degan.settings.agreed(after), "here"),
    )


@pytest.mark.slow
def test_every_setting_is_compared_as_the_page_promises():
    wrong = {}
    for path, leaf in leaves().items():
        pairs = list(changes(path))
        if not pairs and literals(leaf.kind) != [leaf.default] and path not in FIXED:
            wrong[path] = "found no other valid value; extend VALUES or NEEDS"

        # The way back matters, because some defaults are not stored.
        for before, after in pairs + [pair[::-1] for pair in pairs[-1:]]:
            named, expected = leaf.key, promised(path, before, after)
            if before.workers != after.workers:
                named, expected = "peers", (True, True, False)
            said = refusals(before, after)
            if tuple(map(bool, said)) != expected or not all(named in text for text in said if text):
                wrong[path] = f"expected refusals {expected}, found {said}"
    assert not wrong, "\n".join(f"{path}: {why}" for path, why in wrong.items())
