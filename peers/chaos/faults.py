"""Parses the fault script `DEGAN_FAULTS`, and decides which faults are due. Other modules inject them.

    w1@step12:kill, w2@step20.after_publish:stop:8s, redis0@step30:restart, w7:attack:sign_flip, w3:slow:10

An item is `WHO[@stepN[.HOOK]]:ACTION[:ARGUMENT]`; WHO is a worker (`w1`) or the Redis of its node (`redis1`).

| who    | action                | at                        | what happens |
| ------ | --------------------- | ------------------------- | ------------ |
| wN     | kill, term, int, usr1 | any hook of a step        | the worker sends itself that signal |
| wN     | stop:Ns               | any hook of a step        | SIGSTOP; another process sends SIGCONT N seconds later |
| wN     | hang:Ns               | a step, apply or save     | training sleeps for N seconds; the heartbeat continues |
| wN     | nan                   | a step, or always         | its own gradient is NaN |
| wN     | slow:F                | from a step on, or always | a step takes this worker F times as long |
| wN     | disk_full, torn       | a save, or always         | the disk is full; a file loses its second half |
| wN     | attack:NAME           | always                    | it sends byzantine values (`peers.chaos.attacks`) |
| redisN | restart[:Ns]          | a step of worker N        | stopped, and restarted from disk after N seconds |
| redisN | kill[:Ns]             | a step of worker N        | killed; restarted empty after N seconds or at `back` |
| redisN | stop:Ns               | a step of worker N        | frozen for N seconds |
| redisN | full:BYTES[:Ns]       | a step of worker N        | `maxmemory` is BYTES, for N seconds or until `back` |
| redisN | back                  | a step of worker N        | the Redis runs again, with unlimited memory |

Without a hook, a fault is due when the step begins; `disk_full` and `torn` are due at the first save in or after the
step. Redis faults are injected by the process that started the Redis, not by a worker.

`random:seed=7:every=20:actions=kill+stop+restart:until=400` expands to one item every 20 steps, determined by the seed
and the number of workers.
"""

import random
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from peers.chaos.attacks import NAMES as ATTACKS
from peers.errors import SetupError

ENV_VARIABLE = "DEGAN_FAULTS"
BEGIN, SAVING = "", "saving"
WIRE_HOOKS = ("before_publish", "between_chunks", "after_publish")
HOOKS = (*WIRE_HOOKS, "before_apply", SAVING)

SIGNALS = ("kill", "term", "int", "usr1")
DISK_ACTIONS = ("disk_full", "torn")
# STEP_OPTIONAL_ACTIONS actions may be given without a step. LASTING actions stay in effect from their step on.
STEP_OPTIONAL_ACTIONS = ("slow", "nan", "attack", *DISK_ACTIONS)
LASTING = ("slow", "attack")
WORKER_ACTIONS = (*SIGNALS, "stop", "hang", *STEP_OPTIONAL_ACTIONS)
REDIS_ACTIONS = ("restart", "kill", "stop", "full", "back")
# The random actions that target a Redis, with their names in the script. All others target a worker.
RANDOM_REDIS_ACTIONS = {"restart": "restart", "redis_kill": "kill", "redis_stop": "stop"}
RANDOM_ACTIONS = ("kill", "term", "stop", "nan", *DISK_ACTIONS, *RANDOM_REDIS_ACTIONS)

_ITEM = re.compile(r"(?P<who>w|redis)(?P<number>\d{1,6})(@step(?P<step>\d{1,12})(\.(?P<hook>\w+))?)?:(?P<what>.+)")
_SECONDS = re.compile(r"\d+(\.\d+)?s")
ITEM_SYNTAX = "WHO[@stepN[.HOOK]]:ACTION[:ARGUMENT] with WHO wN or redisN"


@dataclass(frozen=True)
class Fault:
    """One item of the script.

    Attributes:
        is_redis: whether the fault is for the Redis of the worker's node, not for the worker.
        step: None for a fault that applies from the start.
        hook: one of `HOOKS`, or empty for the beginning of the step.
        action: one of `WORKER_ACTIONS` or `REDIS_ACTIONS`.
        arguments: the words after the action, as in the script.
    """

    is_redis: bool
    number: int
    step: int | None
    hook: str
    action: str
    arguments: tuple[str, ...] = ()

    def __str__(self) -> str:
        who = f"{'redis' if self.is_redis else 'w'}{self.number}"
        when = "" if self.step is None else f"@step{self.step}" + (f".{self.hook}" if self.hook else "")
        return f"{who}{when}:" + ":".join((self.action, *self.arguments))

    @property
    def seconds(self) -> float | None:
        """How long the fault lasts; None if the script gives no duration."""
        durations = [word for word in self.arguments if _SECONDS.fullmatch(word)]
        return float(durations[0][:-1]) if durations else None

    @property
    def factor(self) -> float:
        """The factor of `slow`."""
        return float(self.arguments[0])


class FaultPlan:
    """The faults of one worker or one Redis. A fault is due once or, if it has no step, in every step.

    Args:
        faults: faults that all target the same worker or Redis.
    """

    def __init__(self, faults: Iterable[Fault]):
        self.faults = tuple(faults)
        self._open = list(self.faults)

    def due(self, step: int, hook: str = BEGIN) -> list[Fault]:
        """Return the faults that are due now. A `LASTING` fault is returned only once.

        Only save faults, Redis faults and `LASTING` faults can fire after their step.
        """
        may_be_late = hook == SAVING
        due = [
            fault
            for fault in self._open
            if fault.hook == hook
            and (
                fault.step is None
                or fault.step == step
                or (fault.step < step and (may_be_late or fault.is_redis or fault.action in LASTING))
            )
        ]
        recurring = [fault for fault in due if fault.step is None and fault.action not in LASTING]
        self._open = [fault for fault in self._open if fault not in due or fault in recurring]
        return due


@dataclass(frozen=True)
class Faults:
    """A parsed script. `str` gives a text that parses to an equal script."""

    faults: tuple[Fault, ...] = ()

    @classmethod
    def parse(cls, text: str, workers: int | None = None) -> Faults:
        """Parse a script.

        Args:
            text: items separated by commas.
            workers: the number of workers, used to validate worker numbers and to expand `random`.

        Raises:
            SetupError: an item is invalid. The message names it, and says what was expected.
        """
        faults: list[Fault] = []
        for item in filter(None, (part.strip() for part in text.split(","))):
            if item.startswith("random"):
                faults += _expand_random(item, workers)
                continue
            fault = _parse_item(item)
            if workers is not None and fault.number >= workers:
                raise _item_error(item, f"a number from 0 to {workers - 1}")
            faults.append(fault)
        return cls(tuple(faults))

    def for_worker(self, number: int, hooks: Sequence[str] = (BEGIN, *HOOKS)) -> FaultPlan:
        """Return the faults that a worker injects into itself at these hooks."""
        return FaultPlan(f for f in self.faults if not f.is_redis and f.number == number and f.hook in hooks)

    def __str__(self) -> str:
        return ", ".join(map(str, self.faults))


def attack_of(text: str, worker: int) -> str | None:
    """Return the attack that a script assigns to a worker, if any. Other items are ignored.

    Raises:
        SetupError: there is no attack of that name.
    """
    attacks = [item for item in text.split(",") if ":attack" in item]
    faults = Faults.parse(",".join(attacks)).for_worker(worker).faults
    return faults[-1].arguments[0] if faults else None


def _item_error(item: str, expected: str) -> SetupError:
    return SetupError(f"{ENV_VARIABLE}: {item!r}: expected {expected}")


def _parse_item(item: str) -> Fault:
    match = _ITEM.fullmatch(item)
    if match is None:
        raise _item_error(item, ITEM_SYNTAX)
    is_redis = match["who"] == "redis"
    step = match["step"]
    hook = match["hook"] or BEGIN
    action, *arguments = match["what"].split(":")
    allowed = REDIS_ACTIONS if is_redis else WORKER_ACTIONS
    if action not in allowed:
        raise _item_error(item, f"one of the actions {', '.join(allowed)}")
    if step is None and (is_redis or action not in STEP_OPTIONAL_ACTIONS):
        raise _item_error(item, f"a step, as in {match['who']}{match['number']}@step12:{action}")
    if step is not None and action == "attack":
        raise _item_error(item, "no step, because an attack applies from the start")
    if action in DISK_ACTIONS:
        hook = hook or SAVING
        if hook != SAVING:
            raise _item_error(item, f"{action} at the hook {SAVING}")
    elif hook and (is_redis or action in STEP_OPTIONAL_ACTIONS):
        raise _item_error(item, f"no hook: {action} is due when the step begins")
    elif action == "hang" and hook in WIRE_HOOKS:
        raise _item_error(item, f"no hook, before_apply or {SAVING}, because another thread may publish")
    elif hook and hook not in HOOKS:
        raise _item_error(item, f"one of the hooks {', '.join(HOOKS)}")
    _check_arguments(item, action, arguments)
    return Fault(is_redis, int(match["number"]), None if step is None else int(step), hook, action, tuple(arguments))


def _check_arguments(item: str, action: str, arguments: list[str]) -> None:
    expected = "no argument"
    is_valid = not arguments
    match action:
        case "stop" | "hang":
            expected = f"seconds, as in {action}:8s"
            is_valid = len(arguments) == 1 and _are_seconds(arguments)
        case "slow":
            expected = "a factor of at least 1, as in slow:10"
            is_valid = len(arguments) == 1 and _is_factor(arguments[0])
        case "attack":
            expected = f"one of the attacks {', '.join(ATTACKS)}"
            is_valid = len(arguments) == 1 and arguments[0] in ATTACKS
        case "full":
            expected = "bytes, as in full:1000000 or full:1000000:20s"
            is_valid = 1 <= len(arguments) <= 2 and _is_size(arguments[0]) and _are_seconds(arguments[1:])
        case "restart" | "kill" if arguments:
            # A killed worker cannot restart itself, so it takes no duration.
            is_redis = item.startswith("redis")
            expected = f"nothing or seconds, as in {action}:8s" if is_redis else expected
            is_valid = is_redis and len(arguments) == 1 and _are_seconds(arguments)
    if not is_valid:
        raise _item_error(item, expected)


def _are_seconds(words: list[str]) -> bool:
    return all(len(word) <= 12 and _SECONDS.fullmatch(word) for word in words)


def _is_factor(word: str) -> bool:
    return bool(re.fullmatch(r"\d{1,6}(\.\d{1,6})?", word)) and float(word) >= 1


def _is_size(word: str) -> bool:
    return bool(re.fullmatch(r"[1-9]\d{0,17}", word))


def _expand_random(item: str, workers: int | None) -> list[Fault]:
    syntax = "random:seed=N:every=STEPS:actions=A+B:until=STEP"
    options = dict(word.partition("=")[::2] for word in item.split(":")[1:])
    numbers = {name: options.get(name, "") for name in ("seed", "every", "until")}
    if options.keys() != {*numbers, "actions"} or not all(re.fullmatch(r"\d{1,9}", word) for word in numbers.values()):
        raise _item_error(item, syntax)
    if not workers:
        raise _item_error(item, "a number of workers to draw from")
    actions = options["actions"].split("+")
    every = int(numbers["every"])
    if unknown := [action for action in actions if action not in RANDOM_ACTIONS]:
        raise _item_error(item, f"actions of {', '.join(RANDOM_ACTIONS)}, not {unknown[0]!r}")
    if not every:
        raise _item_error(item, "every= of at least 1")
    # A string seed gives the same numbers in every version of Python.
    rng = random.Random(f"degan faults {numbers['seed']}")
    steps = range(every, int(numbers["until"]) + 1, every)
    return [_draw_one(rng, rng.choice(actions), step, workers) for step in steps]


def _draw_one(rng: random.Random, action: str, step: int, workers: int) -> Fault:
    number = rng.randrange(workers)
    seconds = f"{rng.randint(1, 8)}s"
    if action in RANDOM_REDIS_ACTIONS:
        return Fault(True, number, step, BEGIN, RANDOM_REDIS_ACTIONS[action], (seconds,))
    hook = rng.choice((BEGIN, *WIRE_HOOKS, "before_apply"))
    if action in DISK_ACTIONS:
        hook = SAVING
    elif action in STEP_OPTIONAL_ACTIONS:
        hook = BEGIN
    return Fault(False, number, step, hook, action, (seconds,) if action == "stop" else ())
