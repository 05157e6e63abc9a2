"""The doctor's findings on the links between the hosts, and on the settings that fit them."""

import contextlib
import shlex
from collections.abc import Mapping, Sequence

import degan.settings
from degan.core.job.waiting import by_the_clock
from degan.errors import SettingsError, UsageError
from degan.planning import template
from degan.planning.links import Advice, recommend, useful_share
from degan.settings import Experiment, recipes
from degan.settings.dotted import Values, assignments, with_values
from degan.settings.schema.modes.partial_exchange import PartialExchange
from degan.worker.doctor_report import SETTINGS_CHECK, Section
from launch.hosts.links import measure
from launch.hosts.speeds import describe_speeds, measure_speeds
from launch.hosts.ssh import Host
from peers.bus.redis.diagnosis import printable
from peers.doctor.findings import FAIL, OK, WARN, Finding
from peers.doctor.link import Link

MIN_TRAINING_SHARE = 0.8


def _measured(links: Mapping[str, Link], problems: Sequence[str]) -> list[Finding]:
    rows = [Finding("link", OK, printable(f"{name}: {link}")) for name, link in links.items()]
    return rows + [Finding("link", FAIL, printable(problem)) for problem in problems]


def for_script(hosts: Sequence[Host], values: int, step_s: float, is_gan: bool) -> Section:
    """Measure the links, and recommend the options for a script whose model the user has described."""
    links, problems = measure(hosts)
    rows = _measured(links, problems)
    if links:
        advice = recommend(links.values(), len(hosts), values, step_s, is_gan)
        options = " ".join(f"--set mode.{key}={value}" for key, value in advice.mode.items())
        reason = f"{advice.reason}; degan.rounds needs seconds=" if options else advice.reason
        rows.append(Finding(SETTINGS_CHECK, WARN if advice.may_not_pay else OK, reason, options))
    return Section("links", (), False, rows or [Finding("link", WARN, "none to measure; name two or more hosts")])


def speeds_of(hosts: Sequence[Host], device: str) -> tuple[list[float], list[Finding]]:
    """Each worker's speed, where this host has 1; none if a host cannot be timed."""
    try:
        speeds = measure_speeds(hosts, device)
    except UsageError as error:
        return [], [Finding("speed", WARN, printable(f"each host is assumed to be like this one: {error}"))]
    return speeds, [Finding("speed", OK, printable(describe_speeds(hosts, speeds)))]


def _is_partitioned(settings: Experiment) -> bool:
    if not settings.mode.traits.exchanges_gradients:
        return settings.recipe_exchange in ("update_parts", "shared_update_parts")
    return settings.has_local_discriminator or settings.recipe_exchange == "shared_gradient_parts"


def partitioned_values(settings: Experiment) -> Values:
    """The changes by which a recipe's GAN takes its usual exchange in parts; none if it has one."""
    if settings.recipe is None or _is_partitioned(settings):
        return {}
    is_shared = settings.recipe_exchange == "weight_parts" and not settings.has_local_discriminator
    name = "shared_gradient_parts" if is_shared else template.EXCHANGES[settings.recipe]
    plain = {"recipe_exchange": name, "mode.local_time_s": None, "mode.own": "immediate"}
    return plain | recipes.EXCHANGES[name]


def partitioned(settings: Experiment) -> Experiment | None:
    """The experiment with `partitioned_values`; None if they do not apply to it."""
    if settings.recipe and settings.has_discriminator and recipes.has_exchange(settings):
        blocks = degan.settings.parse(degan.settings.dump(settings))
        # It changes neither the time of a step nor its bytes, but does not fit every exchange.
        blocks = with_values(blocks, {"mode.lookahead_scale": 1})
        with contextlib.suppress(SettingsError):
            return degan.settings.build(with_values(blocks, partitioned_values(settings)))
    return None


def _options_for(settings: Experiment, advice: Advice) -> str:
    """The options by which a recipe's experiment follows the advice of `for_recipe`."""
    assert isinstance(settings.mode, PartialExchange), "only this mode is partitioned"
    pass_s = advice.mode["local_time_s"]
    changes = partitioned_values(settings)
    if pass_s and changes.get("mode.exchange", settings.mode.exchange) == "gradients":
        changes = by_the_clock(settings.mode, pass_s) | {"mode.codec": "int8"}
    changes |= {f"mode.{key}": value for key, value in advice.mode.items()}
    present = degan.settings.agreed(settings) | {"recipe_exchange": settings.recipe_exchange}
    new = {key: value for key, value in changes.items() if present.get(key) != value}
    # With another table, the present values say nothing about those that the run would have.
    new = changes if "recipe_exchange" in new else new
    return " ".join(f"--set {shlex.quote(assignments({key: value}))}" for key, value in new.items())


def findings(
    settings: Experiment,
    links: Mapping[str, Link],
    problems: Sequence[str],
    values: int,
    step_s: float,
    in_parts: Advice | None = None,
    speeds: Sequence[float] = (),
) -> list[Finding]:
    """What was measured, what the present settings cost, and the recommendation.

    Args:
        step_s: 0 if it is unknown.
        in_parts: `for_recipe` for the `partitioned` experiment, if there is one.
        speeds: those of `speeds_of`.
    """
    rows = _measured(links, problems)
    if not links:
        return rows
    if not step_s:
        return [*rows, Finding(SETTINGS_CHECK, WARN, "nothing, because no step was timed; run this where the data is")]

    steps_s = [step_s / speed for speed in speeds or [1] * settings.workers]
    if share := useful_share(settings.mode, links.values(), values, steps_s):
        seen = f"workers like this host train about {share:.0%} of the time"
        seen = f"the workers take about {share:.0%} of their possible steps" if speeds else seen
        rows.append(
            Finding("waiting", OK if share >= MIN_TRAINING_SHARE else WARN, f"with the present settings, {seen}")
        )
    if in_parts:
        state = WARN if in_parts.may_not_pay else OK
        return [*rows, Finding(SETTINGS_CHECK, state, in_parts.reason, _options_for(settings, in_parts))]

    advice = recommend(links.values(), settings.workers, values, step_s, settings.has_discriminator)
    if not advice.mode:
        return [*rows, Finding(SETTINGS_CHECK, OK, advice.reason)]
    try:
        degan.settings.build(degan.settings.parse(degan.settings.dump(settings)) | {"mode": advice.mode}, False)
    except SettingsError as error:
        return [*rows, Finding(SETTINGS_CHECK, OK, printable(f"nothing, as passes by the clock do not fit: {error}"))]
    setting = ", ".join(f"{key}: {value}" for key, value in advice.mode.items())
    reason = f"{advice.reason}; run.steps then counts passes"
    return [*rows, Finding(SETTINGS_CHECK, WARN if advice.may_not_pay else OK, reason, f"mode: {{{setting}}}")]
