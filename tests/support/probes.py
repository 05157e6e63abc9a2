"""Probes of a world: each is a function that finds where a setting has arrived in a world that was run."""

from collections.abc import Callable
from typing import Any

import numpy as np

from tests.degan.settings.test_settings_ranges import same
from tests.support.worlds import World

# A pair of 3 -> 4 -> 4 -> 100 and 100 -> 4 -> 4 -> 1.
G, D = 3 * 4 + 4 + 4 * 4 + 4 + 4 * 100 + 100, 100 * 4 + 4 + 4 * 4 + 4 + 4 + 1
ALTERNATING = {(G, G + D), (0, G)}


def sees(*places: str) -> Callable[[World], Any]:
    """The same value in every call of each place: `UpdateFilter.factor`, `RedisBus.run`."""

    def found(world: World) -> Any:
        values = [world.calls.only(*place.rsplit(".", 1)) for place in places]
        return values[0] if all(same(value, values[0]) for value in values) else values

    return found


def limits(name: str, *places: str) -> Callable[[World], Any]:
    """The same limit in the options of every call of each place."""

    def found(world: World) -> Any:
        values = {getattr(options, name) for place in places for options in world.calls.all(place, "options")}
        return values.pop() if len(values) == 1 else values

    return found


def reads_data(name: str) -> Callable[[World], Any]:
    """A setting of `data` in all calls that read the dataset."""

    def found(world: World) -> Any:
        seen = [getattr(data, name) for data in world.calls.all("dataset", "data")]
        assert {"train", "test"} <= set(world.calls.all("read", "part"))
        return seen[0] if seen == [seen[0]] * len(seen) else seen

    return found


def logged(world: World) -> list[set[int]]:
    shown = (world.lines(f"w{worker}/stats.jsonl") for worker in world.workers)
    return [{line["step"] for line in lines} for lines in shown if lines]


def sections(world: World) -> set[tuple[int, int]]:
    return set(world.calls.all("GanPair.gradients", "section"))


def seeds(world: World) -> set[int]:
    found = [
        *world.calls.all("spawn_seed", "seed"),
        *world.calls.all("Shard", "seed"),
        *world.calls.all("split", "seed"),
    ]
    return set(found)


def purposes(world: World) -> set[str]:
    return {path[0] for path in world.calls.all("spawn_seed", "path")}


def timeouts(world: World) -> set[float | None]:
    places = ("Roster.until", "Sender.drain")
    return {value for place in places for value in world.calls.all(place, "timeout_s")}


def kinds(kind: str) -> Callable[[World], tuple[int, str]]:
    """The number of values and the codec of a kind of vectors, of messages or states."""

    def found(world: World) -> tuple[int, str]:
        layouts = [(sent | posted)[kind] for sent, posted in world.calls.all("RoundLayout", "kinds", "states")]
        (only,) = {(size, codec.name) for size, codec in layouts}
        return only

    return found


def local_steps(world: World) -> set[int]:
    """The numbers of steps that members take from one global model to their answer."""
    taken: dict[int, list[int]] = {}
    for key, call in world.calls.log:
        runs = taken.setdefault(id(call["self"]), [0]) if key.startswith("GanPair.") else []
        if key == "GanPair.load":
            runs.append(0)
        elif key == "GanPair.gradients":
            runs[-1] += call["section"][0] > 0 or call["section"] == (0, G + D)
    return {count for runs in taken.values() for count in runs if count}


def has_moments(world: World) -> set[bool]:
    """Whether the models that are loaded come with Adam's moments."""
    loaded = (vectors for vectors in world.calls.all("GanPair.load", "vectors") if "generator" in vectors)
    return {"generator.exp_avg" in vectors for vectors in loaded}


def states(world: World) -> set[int]:
    """The rounds after which the leader has posted its generator."""
    posted = world.calls.all("LeaderRounds.post", "round", "vectors")
    return {round for round, vectors in posted if "model" in vectors}


def fingerprints(world: World) -> bool:
    """Messages bear the fingerprint of all that was agreed on, and not the one of a layout that only measures."""
    kinds = ("ExchangeLayout", "RoundLayout", "StateLayout")
    layouts = {fingerprint for kind in kinds for fingerprint in world.calls.all(kind, "fingerprint")}
    agreed = [call["seed"] for call in world.calls.all("fingerprint", "agreed")]
    return layouts - {bytes(8)} <= set(world.calls.all("fingerprint", "->")) and set(agreed) == {7}


def tried(world: World, losses: int = 2) -> list[tuple[np.ndarray, np.ndarray]]:
    """The first two weights that each step of a network has tried.

    Args:
        losses: that a step finds, each at other weights.
    """
    found: dict[int, list[np.ndarray]] = {}
    loaded: dict[int, np.ndarray] = {}
    for key, call in world.calls.log:
        if key == "GanPair.load_parameters":
            loaded[id(call["self"])] = call["values"]
        elif key == "Rivals.loss_of":
            pair = id(call["self"]._pair)
            found.setdefault(pair, []).append(loaded[pair])
    return [pair for values in found.values() for pair in zip(values[::losses], values[1::losses], strict=True)]


def changed_share(world: World) -> float:
    """The share of the weights that random changes have changed."""
    return round(float(np.mean([np.mean(before != after) for before, after in tried(world)])), 2)


def change_size(world: World, losses: int = 2) -> float:
    """The root of the mean square of the changes of those weights that were changed; arguments as of `tried`."""
    changes = np.concatenate([(after - before)[after != before] for before, after in tried(world, losses)])
    return round(float(np.sqrt(np.mean(changes.astype(np.float64) ** 2))), 2)


def loaded_sections(world: World) -> list[tuple[int, int]]:
    """The sections whose weights are set in the first cell that does so, in order."""
    calls = [call for key, call in world.calls.log if key == "GanPair.load_parameters"]
    return [call["section"] for call in calls if call["self"] is calls[0]["self"]]


def losses_drawn(world: World) -> list[int]:
    """How many losses the networks of each cell are trained with."""
    found: dict[int, set[str]] = {}
    for key in ("Rivals.duel", "Rivals.loss_of"):
        for pair, loss in world.calls.all(key, "self", "loss"):
            found.setdefault(id(pair), set()).add(loss)
    return [len(names) for names in found.values()]


def posted_as(kind: str) -> Callable[[World], set[str]]:
    """The codecs of a kind of vectors on the boards."""
    return lambda world: {states[kind][1].name for states in world.calls.all("RoundLayout", "states") if kind in states}


def is_called(*keys: str) -> Callable[[World], list[bool]]:
    return lambda world: [bool(world.calls.all(key, "->")) for key in keys]
