"""`degan new [NAME]`: checks its options, has `degan.planning` plan the experiment, and writes it into this folder."""

import json
import math
import os
import re
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from subprocess import PIPE
from typing import Any, NamedTuple

import msgspec

import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.cli.examples import EXAMPLES_DIR
from degan.errors import UsageError
from degan.features.privacy import protection
from degan.planning import template
from degan.planning.inputs import PROGRESS_PREFIX, Options, Plan
from degan.settings import Experiment, algorithms, redis_urls, yaml_text
from degan.settings.dotted import with_defaults
from degan.settings.schema.base import Name
from degan.settings.schema.data import POINT_DATASETS
from degan.settings.schema.experiment import Kind
from degan.settings.security import SECRET_FILE, new_secret
from degan.storage.runs.folder import SETTINGS
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.logs import Log
from degan.utils.option_checks import DefaultInt, no_effect
from degan.utils.paths import expand, outer_path
from launch import new_from, processes
from launch.hosts.links import measure
from launch.hosts.speeds import describe_speeds, measure_speeds
from launch.hosts.ssh import Host
from launch.new_text import experiment_text
from launch.options import DefaultValue, split_hosts
from launch.processes import Lifetime
from peers.doctor.link import Link

ALGORITHM = "algorithm.py"
# Not 6379, where a Redis that a package manager has installed is listening already.
PORT = 6380
BUILT_IN = ("digits", *POINT_DATASETS)
KINDS: dict[str, Kind] = {
    **dict.fromkeys(("digits", "mnist", "fashion-mnist", "femnist"), "drawings"),
    "cifar10": "photos",
}


class Arguments(NamedTuple):
    """The command line, as `launch.options.new` parses it."""

    name: str | None
    data: str
    root: str | None
    overrides: Sequence[str]
    mode: str
    workers: int
    hosts: str
    python: str
    ssh: str
    no_measure: bool
    kind: Kind | None
    size: int | None
    device: str | None
    classify: bool
    epsilon: float | None
    minutes: float | None
    is_algorithm: bool
    earlier: str | None = None
    step: int | None = None
    best: bool = False

    @property
    def for_source(self) -> dict[str, bool]:
        """Whether each option that chooses a model of `--from` is given."""
        return {"--step": self.step is not None, "--best": self.best}

    @property
    def for_links(self) -> dict[str, bool]:
        """Whether each option for the measurement of the links is given."""
        return {"--python": self.python != "python3", "--ssh": self.ssh != "ssh"}


def run(log: Log, **parsed: Any) -> int:
    """Write the file, and print its plan and the next commands; returns 0.

    Raises:
        UsageError: a value is invalid, the images are unreadable, or the file already exists. Nothing is written then.
    """
    arguments = Arguments(**parsed)
    if arguments.is_algorithm:
        _refuse_given(_experiment_options(arguments), "--algorithm writes no experiment")
        return write_algorithm(log)

    earlier = _earlier_run(arguments)
    options = _options_of(arguments, earlier)
    unplanned = _check(options, int(arguments.workers))
    has_data = _has_data(options, log) if _needs_data(options, earlier) else False
    links: list[Link] = []
    speeds: list[float] = []
    if (
        arguments.hosts
        and not arguments.no_measure
        and has_data
        and not (unplanned.has_epsilon or unplanned.is_discriminant)
    ):
        workers = _hosts_of(options.hosts, arguments.python, arguments.ssh)
        links = _measure_links(workers, log)
        if links and not options.classify and (options.is_folder or options.kind):
            speeds = _measure_speeds(workers, options.device or "auto", log)

    if has_data and options.is_folder:
        log.show(f"inspecting the images in {options.data['root']}, and timing this machine; this can take a minute")
    plan = _survey(options, has_data, links, speeds)
    blocks = plan.blocks
    has_secret = bool(options.hosts) and not unplanned.security.folder
    if has_secret:
        blocks = with_defaults(blocks, {"security.secret": SECRET_FILE})
    text = experiment_text(blocks)
    # A run in this folder may still need the secret that it has.
    if has_secret and not os.path.lexists(SECRET_FILE):
        _write(Path(SECRET_FILE), f"{new_secret()}\n", PRIVATE)
    _write(Path(SETTINGS), text)
    if earlier is not None:
        changed = new_from.changed_lines(earlier, degan.settings.build(blocks))
        plan = plan._replace(lines=[*plan.lines, *changed])
    hosts = split_hosts(arguments.hosts) or [redis_urls.parse(url, "peers").host for url in options.hosts]
    _show(plan, hosts, log)
    return 0


def _earlier_run(arguments: Arguments) -> new_from.EarlierRun | None:
    """Raises UsageError."""
    if arguments.earlier is None:
        _refuse_given(arguments.for_source, "there is no --from")
        return None
    return new_from.read(arguments.earlier, arguments.step, arguments.best)


def _options_of(arguments: Arguments, earlier: new_from.EarlierRun | None) -> Options:
    """What the user has chosen, without the parser's defaults. Raises UsageError."""
    hosts = tuple(_url(host) for host in split_hosts(arguments.hosts))
    workers = None if isinstance(arguments.workers, DefaultInt) else arguments.workers
    if hosts and workers not in (None, len(hosts)):
        raise no_effect("--workers", "--hosts overrides it")
    if not hosts:
        _refuse_given(arguments.for_links | {"--no-measure": arguments.no_measure}, "there are no --hosts")
    elif arguments.no_measure:
        _refuse_given(arguments.for_links, "no links are measured")

    is_default = isinstance(arguments.data, DefaultValue)
    data = "folder" if is_default and arguments.root is not None else str(arguments.data)
    if arguments.root is not None and data in BUILT_IN:
        raise no_effect("--root", f"the dataset {data} is built in", "for your images, leave out --data")

    is_gan = not arguments.classify and arguments.epsilon is None
    if arguments.kind and not (is_gan and data in ("folder", *KINDS)):
        raise UsageError("--kind: chooses a GAN's recipe for images, without --classify or --epsilon; leave it out")
    source = {"name": data} | ({} if arguments.root is None else {"root": arguments.root})
    if earlier is not None and is_default and arguments.root is None:
        if earlier.folder is None:
            raise UsageError(f"--from {earlier.path}: an export does not name its data; add --root DIR")
        source = {}
    options = Options(
        name=_default_name() if arguments.name is None else arguments.name,
        data=source | parse_data_overrides(arguments.overrides),
        hosts=hosts,
        workers=workers,
        mode=None if isinstance(arguments.mode, DefaultValue) else algorithms.canonical_name(arguments.mode, {}),
        classify=arguments.classify,
        epsilon=arguments.epsilon,
        minutes=arguments.minutes,
        # Without --data the file is a template for any data and code, and needs no download.
        kind=arguments.kind or (KINDS.get(data) if is_gan and not is_default else None),
        size=arguments.size,
        device=arguments.device,
    )
    return options if earlier is None else new_from.with_networks(options, earlier)


def _check(options: Options, workers: int) -> Experiment:
    """Refuse what can be refused before the images are read; returns the settings so far. Raises UsageError."""
    if options.minutes is not None and not 0 < options.minutes < math.inf:
        raise UsageError(f"--minutes {options.minutes:g}: expected a number above 0, such as 60")
    if options.minutes is not None and options.epsilon is not None:
        raise UsageError("--minutes: with --epsilon the recipe is fixed; leave it out")
    if options.classify and options.data["name"] == "movielens":
        raise UsageError("--classify: movielens has ratings, so the file gets a recommender instead; leave it out")
    if options.is_folder and "root" not in options.data:
        raise UsageError("--data folder: give --root DIR too, the folder with the images")
    is_inspected = options.is_folder and (not options.hosts or _has_root(options))
    if options.size and (options.classify or options.epsilon is not None or not (options.kind or is_inspected)):
        raise UsageError("--size: applies to a GAN's recipe; give --root or --kind, without --classify or --epsilon")

    blocks = template.blocks_for(options, workers, options.kind)
    if options.is_folder and options.epsilon is not None:
        blocks = with_defaults(blocks, {"data.classes": [0, 1], "data.channels": 1})
    settings = degan.settings.build(blocks)
    if os.path.lexists(SETTINGS):
        raise _exists(Path(SETTINGS))
    return settings


def _has_root(options: Options) -> bool:
    return _is_here(options.data.get("root"))


def _is_here(root: object) -> bool:
    """Whether this is one folder or file that exists, or lies in an archive that does."""
    return isinstance(root, str) and outer_path(expand(root, "--root")).exists()


def _needs_data(options: Options, earlier: new_from.EarlierRun | None) -> bool:
    """False if the images are on other machines, as those of the earlier run were."""
    if earlier is None or earlier.folder is None or not options.is_folder:
        return True
    return _has_root(options) or _is_here(earlier.settings.data.root)


def _has_data(options: Options, log: Log) -> bool:
    """Whether the plan reads the data on this machine. Raises UsageError: it must, and the data is missing."""
    root = options.data.get("root")
    exists = _has_root(options)
    if options.is_folder:
        is_declared = options.epsilon is None or {"classes", "channels"} <= options.data.keys()
        if exists or (options.hosts and is_declared):
            return exists
        fix = ", or declare them with --set data.classes=[A,B] --set data.channels=3" if options.hosts else ""
        raise UsageError(
            f"--root {root}: there is no such folder or file; name the folder with the images or shards{fix}"
        )

    is_built_in = options.data["name"] in BUILT_IN
    if root is not None and not (exists or is_built_in or options.hosts):
        log.warn(f"warning: there is no {root} yet; put the data there before the run, or set data.download")
    return options.epsilon is None and (is_built_in or (exists and not options.data.get("download")))


def _hosts_of(urls: Sequence[str], python: str, ssh: str) -> list[Host]:
    """The host of each of these Redis URLs."""
    command = tuple(processes.split_args("--ssh", ssh))
    hosts: dict[str, Host] = {}
    nodes = [redis_urls.parse(url, "--hosts") for url in urls]
    for node in nodes:
        hosts.setdefault(node.host, Host(node.host, node.host, python, command, has_address=True, port=node.port))
    return [hosts[node.host] for node in nodes]


def _measure_links(workers: Sequence[Host], log: Log) -> list[Link]:
    """Measure the links between the workers' hosts, and show them. Empty if that is impossible."""
    if len(set(workers)) < 2:
        return []

    log.show("measuring the links between the hosts, over ssh; --no-measure skips this")
    links, problems = measure(workers)
    for name, link in links.items():
        log.show(f"  {name}: {link}")
    if problems:
        log.warn(f"warning: {'not all' if links else 'no'} links were measured: {problems[0]}")
    return list(links.values())


def _measure_speeds(workers: Sequence[Host], device: str, log: Log) -> list[float]:
    """The same for each worker's speed."""
    try:
        speeds = measure_speeds(workers, device)
    except UsageError as error:
        log.warn(f"warning: the hosts were not timed, so the plan assumes that each is like this machine: {error}")
        return []
    log.show(f"  {describe_speeds(workers, speeds)}")
    return speeds


def _survey(options: Options, has_data: bool, links: list[Link], speeds: list[float]) -> Plan:
    """`degan.planning.survey.survey`, in a process that may load torch. Raises UsageError."""
    arguments = {"options": options, "has_data": has_data, "links": links, "speeds": speeds}
    request = yaml_text.dump(msgspec.to_builtins(arguments))
    command = [sys.executable, "-m", "degan.planning.survey", request]
    with (
        tempfile.TemporaryFile() as errors,
        processes.start(command, PIPE, errors, bond=Lifetime.IN_OUR_GROUP) as process,
    ):
        assert process.stdout is not None
        plan = b""
        for line in process.stdout:
            if line.startswith(PROGRESS_PREFIX.encode()):
                print(line.decode(errors="replace").rstrip(), file=sys.stderr, flush=True)
            else:
                plan = line
        if code := process.wait():
            raise processes.failure("inspecting the data and this machine", code, processes.output_lines(errors))
    blocks, lines, warnings = json.loads(plan)
    return Plan(degan.settings.parse(blocks), lines, warnings)


def _show(plan: Plan, hosts: Sequence[str], log: Log) -> None:
    settings = degan.settings.build(plan.blocks)
    for line in [*plan.lines, *(protection.statement(outgoing_of(settings)) if settings.has_epsilon else ())]:
        log.show(line)
    for warning in plan.warnings:
        log.warn(f"warning: {warning}")

    log.show(f"{SETTINGS}: the experiment {settings.name}, with its settings explained")
    if hosts:
        if not settings.security.folder:
            log.show(f"{SECRET_FILE}: the run's secret; copy both files to every host, and to nobody else")
        if settings.init_from:
            log.show(f"{settings.init_from}: one host must have it, and sends it to the others")
        log.show(f"check the hosts with: degan doctor {SETTINGS}")
        for number, host in enumerate(hosts):
            log.show(f"on {host}, in the folder with these files: degan worker {number}")
    else:
        log.show(f"train all workers on this machine with: degan local {SETTINGS}")
        log.show(f"or on hosts that have the data: degan hosts {SETTINGS} --hosts HOST0,HOST1")


def _experiment_options(arguments: Arguments) -> dict[str, bool]:
    """Whether each option that describes an experiment is given."""
    return {
        "NAME": arguments.name is not None,
        "--root": arguments.root is not None,
        "--workers": not isinstance(arguments.workers, DefaultInt),
        "--minutes": arguments.minutes is not None,
        "--epsilon": arguments.epsilon is not None,
        **arguments.for_links,
        "--no-measure": arguments.no_measure,
        "--data": not isinstance(arguments.data, DefaultValue),
        "--mode": not isinstance(arguments.mode, DefaultValue),
        "--hosts": bool(arguments.hosts),
        "--set": bool(arguments.overrides),
        "--classify": arguments.classify,
        "--kind": bool(arguments.kind),
        "--from": arguments.earlier is not None,
        **arguments.for_source,
        "--size": bool(arguments.size),
        "--device": bool(arguments.device),
    }


def _refuse_given(options: Mapping[str, bool], why: str) -> None:
    """Raise UsageError if one of these options is given, since it would have no effect."""
    for option, is_given in options.items():
        if is_given:
            raise no_effect(option, why)


def parse_data_overrides(overrides: Sequence[str]) -> dict[str, Any]:
    """Parse `--set data.key=value` into values by key. Raises UsageError for any other form."""
    values = {}
    for item in overrides:
        setting = re.fullmatch(r"\s*data\.(?!name\b|root\b)(\w+)\s*=(.*)", item, re.DOTALL)
        if option := {"data.name": "--data NAME", "data.root": "--root DIR"}.get(item.partition("=")[0].strip()):
            raise UsageError(f"--set {item.partition('=')[0]}: degan new takes it as {option}")
        if setting is None:
            raise UsageError(
                f"--set {item.partition('=')[0]}: expected data.KEY=VALUE, such as data.label_column=dx; "
                "edit the file for the rest"
            )
        values[setting[1]] = degan.settings.parse(setting[2], f"--set data.{setting[1]}")
    return values


def write_algorithm(log: Log) -> int:
    """Write the template for custom algorithms into this folder, and print the command that trains with it.

    Returns:
        The exit code: 0.

    Raises:
        UsageError: the file exists already, or cannot be written.
    """
    _write(Path(ALGORITHM), (EXAMPLES_DIR / ALGORITHM).read_text(encoding="utf-8"))
    log.show(f"{ALGORITHM}: templates for custom algorithms: on a graph, in rounds and all-to-all")
    log.show(f"train with the first: degan local digits-gossip --code {ALGORITHM} --set mode.name=dpsgd")
    return 0


def _write(path: Path, text: str, mode: int | None = None) -> None:
    """Write a new file. Raises UsageError if it already exists or cannot be written."""
    try:
        write_atomically(path, text, mode=mode, may_replace=False)
    except FileExistsError:
        raise _exists(path) from None
    except OSError as error:
        raise UsageError(f"cannot write {path.absolute()}: {error.strerror or error}") from None


def _exists(path: Path) -> UsageError:
    return UsageError(f"{path.absolute()} exists already and was not changed; move it, or use another folder")


def _url(host: str) -> str:
    """The Redis URL of a host, a host:port, or an IPv6 address with or without brackets. Raises UsageError."""
    host = f"[{host}]" if re.fullmatch(r"[0-9A-Fa-f.]*(:[0-9A-Fa-f.]*){2,}", host) else host
    match = re.fullmatch(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+)(:[0-9]+)?", host)
    if match is None:
        raise UsageError(f"--hosts: {host!r} is not a host; give for instance --hosts host0,host1:7000")
    return f"redis://{host}" if match[2] else f"redis://{host}:{PORT}"


def _default_name() -> str:
    """Return the current folder's name if it is a valid experiment name, else "experiment"."""
    name = Path.cwd().name
    try:
        msgspec.convert(name, Name)
    except msgspec.ValidationError:
        return "experiment"
    return name
