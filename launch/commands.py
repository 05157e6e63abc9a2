"""The table of commands: `degan X` and `python -m launch X` are the same command.

A command's module is imported only when it runs, so the list and the help load no torch.
"""

import argparse
import importlib
import itertools
import os
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from degan.errors import NEEDS_POSIX, UsageError, without_passwords
from degan.features.study import options as study
from degan.settings import code_option, default_file, script
from degan.settings.peers_wording import degan_wording
from degan.utils import console
from degan.utils.command_names import program
from degan.utils.import_names import import_name
from degan.utils.installing import install_command
from degan.utils.signatures import signature_of
from degan.utils.spelling import closest_match
from launch import doc_pages, options, package
from launch.output import Output


class Command(NamedTuple):
    """A command.

    Attributes:
        target: `module`, whose `main` is called with the raw arguments. Or `module:function`, which is called with the
            options as keywords, and with `log` and `command_line` if it has such parameters.
        summary: its line in the list of commands.
        add_options: adds its options to a parser; None if the module parses them itself.
    """

    target: str
    summary: str
    add_options: Callable[[argparse.ArgumentParser], None] | None = None


SECTIONS = {
    "get started": {
        "new": Command("launch.new:run", "write a commented experiment.yaml into this folder", options.new),
        "examples": Command("degan.cli.examples", "copy the examples into a folder"),
        "fetch": Command("degan.cli.fetch", "download pretrained weights, for offline use"),
        "doctor": Command("degan.worker.doctor:command", "check this host and every node", options.doctor),
        "completion": Command("degan.cli.completion", "print a completion script for bash or zsh"),
    },
    "train": {
        "local": Command("launch.local.run:command", "train with all workers on this machine", options.local),
        "worker": Command("degan.worker.__main__", "run one worker of an experiment on this host"),
        "hosts": Command("launch.hosts.run:command", "train with one worker per host, over ssh", options.hosts),
        "fork": Command("degan.cli.fork", "branch a new run from a checkpoint, with other rates"),
        "sweep": Command("launch.sweep.run:command", "train a grid of settings, and compare the runs", options.sweep),
        "arena": Command("degan.features.arena.command", "compare algorithms with the baselines, on simulated workers"),
    },
    "on a cluster": {
        "slurm": Command("launch.cluster.slurm:run", "train as a Slurm job", options.slurm),
        "kubernetes": Command("launch.cluster.kubernetes:run", "write Kubernetes manifests", options.kubernetes),
        "compose": Command("launch.cluster.compose:run", "write a folder for Docker Compose", options.compose),
        "grid5000": Command("launch.cluster.grid5000:run", "write a script that trains on Grid'5000", options.grid5000),
        "secure": Command(
            "launch.hosts.secure:run", "create certificates, users and keys for the hosts", options.secure
        ),
    },
    "follow a run": {
        "status": Command("degan.cli.status:show", "show the progress of a run", options.status),
        "dashboard": Command("degan.cli.dashboard:serve", "show runs live, in a browser", options.dashboard),
        "stop": Command("degan.cli.status:stop", "stop and save a run, or one experiment", options.stop),
    },
    "use a run": {
        "predict": Command("degan.cli.predict", "apply a trained model to new images or other data"),
        "generate": Command("degan.cli.generate", "generate samples from a trained generator"),
        "project": Command("degan.cli.projecting", "find the latents of real images in a trained generator"),
        "export": Command("degan.cli.export", "export a trained network as ONNX, .pt2 or safetensors"),
        "evaluate": Command("degan.cli.evaluate", "evaluate a run's checkpoints"),
        "report": Command("degan.cli.report", "write the report of a run, or of a study"),
        "compare": Command("degan.cli.compare", "compare runs: one page, Markdown or JSON", options.compare),
        "collect": Command("launch.hosts.collect:command", "merge the run folders of several hosts", options.collect),
    },
    "a study of several sites": {
        "relay": Command(
            "degan.features.study.relay.server:relay", "start the relay, to which all sites connect", study.relay
        ),
        "invite": Command("degan.features.study.organiser.invite:invite", "write a site's invitation", study.invite),
        "join": Command("degan.features.study.site.join:run", "take part in a study with an invitation", study.join),
        "serve": Command(
            "degan.features.study.service.serve:serve", "stay online for all experiments of a study", study.serve
        ),
        "stats": Command(
            "degan.features.study.stats.command:run", "show statistics of the sites' data, before training", study.stats
        ),
        "submit": Command(
            "degan.features.study.organiser.commands:submit_command", "queue experiments for the sites", study.submit
        ),
        "approve": Command(
            "degan.features.study.service.approve:approve", "approve or decline an experiment", study.approve
        ),
        "record": Command("degan.cli.record", "list what the workers of a run have sent, by day"),
    },
    "research": {
        "ensemble": Command(
            "degan.features.cellular.ensemble.command", "find the best mixture of a cellular run's generators"
        ),
        "distill": Command(
            "degan.features.one_shot.distill_command", "distil the teachers of a one-shot run into a student"
        ),
        "privacy": Command("degan.features.privacy.command", "state the privacy guarantee of an experiment with noise"),
        "attack": Command("degan.features.attack.command", "run privacy attacks on a recorded gossip run"),
    },
}
COMMANDS = {name: command for section in SECTIONS.values() for name, command in section.items()}
ABOUT = """degan trains GANs and other models peer to peer, without a parameter server.
By partial gradient exchange, workers publish parts of their gradients on
Redis Streams, under a staleness bound (SSP). It also runs FeGAN, MD-GAN,
Lipizzaner, gossip and DiLoCo. On one machine, fakeredis is enough."""
EXAMPLES = """examples:
  degan new first
  degan local smoke --out runs/first --set run.steps=100
  degan generate runs/first --out samples.png
  degan sweep smoke --grid mode.parts=1,4 --grid seed=1..3

degan COMMAND --help says more, and degan --docs [PAGE] prints the manual."""
# For each optional module, the extra or the package that has it.
EXTRAS = {"starlette": "dashboard", "uvicorn": "dashboard", "sklearn": "scikit-learn"}
# The values of these options begin with a dash, which argparse takes for another option.
PASS_THROUGH_OPTIONS = ("--sbatch", "--with")


def main(argv: Sequence[str]) -> int:
    """Run a command line; returns the exit code. A user error prints one line and returns 2."""
    if argv and argv[0] in COMMANDS:
        return console.run("error", lambda: _run(argv[0], argv[1:]))
    return console.run("degan", lambda: _without_command(argv))


def build_parsers() -> tuple[argparse.ArgumentParser, Mapping[str, argparse.ArgumentParser]]:
    """The top-level parser, and by name the parser of each command that has `add_options`."""
    parser = console.Parser(prog="degan", add_help=False, allow_abbrev=False)
    parser.add_argument("-h", "--help", action="store_true")
    parser.add_argument("--version", action="store_true")
    subparsers = parser.add_subparsers(metavar="COMMAND")
    for name, command in COMMANDS.items():
        if command.add_options is not None:
            description = f"{command.summary[0].upper()}{command.summary[1:]}."
            command.add_options(subparsers.add_parser(name, description=description, allow_abbrev=False))
    return parser, subparsers.choices


def _without_command(argv: Sequence[str]) -> int:
    if argv and argv[0] == "help":
        return main([*argv[1:2], "--help"])
    if argv and argv[0] == "--docs":
        return doc_pages.show(argv[1] if argv[1:] else None)
    if argv and not argv[0].startswith("-"):
        name = argv[0].lower()
        suggestion = name if name in COMMANDS else closest_match(name, COMMANDS)
        raise UsageError(
            f"no command {argv[0]!r}; {f'did you mean {suggestion!r}? ' if suggestion else ''}--help lists them"
        )

    parser, _ = build_parsers()
    args = parser.parse_args(argv[:1])
    print(f"degan {package.version()}" if args.version else _usage())
    return 0 if argv else console.USAGE_ERROR


def _usage() -> str:
    width = max(map(len, COMMANDS))
    lines = ["usage: degan COMMAND ...", "", ABOUT, ""]
    for title, section in SECTIONS.items():
        lines += [f"{title}:", *(f"  {name:{width}}  {command.summary}" for name, command in section.items()), ""]
    return "\n".join([*lines, EXAMPLES])


def _run(name: str, args: Sequence[str]) -> int:
    if sys.platform == "win32":
        raise UsageError(NEEDS_POSIX)
    if ":" not in COMMANDS[name].target:
        return import_command(name)(list(args))

    _, by_name = build_parsers()
    command_args, script_words = code_option.split_script_args(args)
    if name in ("hosts", "slurm", "sweep") and not os.path.exists("latest"):
        # A worker's messages name its own form of the option.
        command_args = [
            word for before, word in itertools.pairwise(["", *command_args]) if (before, word) != ("--resume", "latest")
        ]
    arguments = vars(by_name[name].parse_args(_join_pass_through(command_args)))
    log = Output(is_quiet=arguments.pop("quiet", False), is_json=arguments.pop("log_json", False))
    command_line = [*program(), name, *map(without_passwords, args)]
    try:
        function = import_command(name)
        if notice := default_file.script_notice(arguments.get("file"), os.environ, arguments.get("code")):
            log.log(notice)
        if "script_words" in signature_of(function).parameters:
            arguments["script_words"] = script_words
        elif script_words and "overrides" in arguments:
            arguments["overrides"] = [*arguments["overrides"], script.arguments_override(script_words)]
        elif script_words:
            raise UsageError(f"{name} takes no arguments after --; write them into the experiment as script.arguments")
        for parameter, value in (("log", log), ("command_line", command_line)):
            if parameter in signature_of(function).parameters:
                arguments[parameter] = value
        with degan_wording():
            return function(**arguments)
    except UsageError as error:
        log.error(f"error: {error}")
        return console.USAGE_ERROR


def import_command(name: str) -> Callable[..., int]:
    """Import the function of a command. Raises UsageError: a package that it needs is not installed."""
    module, _, function = COMMANDS[name].target.partition(":")
    try:
        imported: Callable[..., int] = getattr(importlib.import_module(import_name(module)), function or "main")
    except ModuleNotFoundError as error:
        missing = (error.name or "degan").partition(".")[0]
        if missing in package.PACKAGES:
            raise
        if missing in sys.stdlib_module_names:
            raise UsageError(f"{name} needs {missing}, which this Python was built without; install another") from None
        command = install_command(EXTRAS.get(missing, missing))
        raise UsageError(f"{name} needs the package {missing}; {command}") from None
    return imported


def _join_pass_through(args: Sequence[str]) -> list[str]:
    """The arguments, with pairs such as `--sbatch --time=8:00:00` joined by `=`."""
    joined: list[str] = []
    for word in args:
        if joined and joined[-1] in PASS_THROUGH_OPTIONS:
            joined[-1] += f"={word}"
        else:
            joined.append(word)
    return joined
