"""`degan privacy FILE|RUN`: what the noise of an experiment guarantees, before or after it has run."""

import argparse
import json
import os
from pathlib import Path

import degan.settings
from degan.assemble_outgoing import outgoing_of
from degan.errors import UsageError
from degan.features.privacy import protection, run_units
from degan.features.privacy.gaussian import mu_of
from degan.features.privacy.gossip.accountant import DELTA, account
from degan.features.privacy.gossip.releases import GOSSIP_RELEASES, Releases, is_gossip, noise_of
from degan.features.privacy.gossip.text import tables
from degan.migrations.privacy_reports import keeping_resumes
from degan.settings import Experiment, code_option
from degan.settings.default_file import chosen_file
from degan.storage.runs.folder import PRIVACY
from degan.storage.runs.lines import read_object
from degan.storage.runs.noised_steps import repeated_steps
from degan.utils import console
from degan.utils.atomic import write_atomically
from degan.utils.option_checks import no_effect


def _parser() -> console.Parser:
    parser = console.Parser(
        prog="degan privacy", description="State the privacy guarantee of an experiment with noise."
    )
    parser.add_argument("file", metavar="FILE|RUN", nargs="?", help="an experiment file or a run folder")
    parser.add_argument("--code", metavar="FILE", help=code_option.HELP)
    parser.add_argument(
        "--delta", type=float, default=DELTA, metavar="D", help=f"above 0, below 1 (default: {DELTA:g})"
    )
    parser.add_argument(
        "--every",
        type=int,
        default=1,
        metavar="N",
        help="the protected data is used at most once in N steps (default: 1)",
    )
    parser.add_argument(
        "--coalition",
        type=int,
        default=0,
        metavar="N",
        help="also find the worst coalition of N neighbours of one worker",
    )
    parser.add_argument("--set", action="append", default=[], metavar="a.b=c", help="override a setting")
    parser.add_argument("--json", action="store_true", help="print all results as JSON; null means unbounded")
    return parser


@console.command("degan privacy")
def main(argv: list[str]) -> int:
    arguments = _parser().parse_args(argv)
    if not 0 < arguments.delta < 1:
        raise UsageError(f"--delta {arguments.delta:g}: expected a number above 0 and below 1")
    for name, minimum in (("every", 1), ("coalition", 0)):
        if (value := getattr(arguments, name)) < minimum:
            raise UsageError(f"--{name} {value}: expected {minimum} or more")
    file = chosen_file(arguments.file, os.environ)
    settings = degan.settings.load(file, arguments.set, is_start=not Path(file).is_dir(), code=arguments.code)
    if settings.has_epsilon:
        return _print_epsilon(settings, Path(file), arguments)
    releases = _releases(settings, Path(file), arguments)
    repeated = repeated_steps(Path(file))
    accounting = account(
        settings, arguments.delta, arguments.every, arguments.coalition, releases=releases, repeated=repeated
    )
    if accounting is None:
        raise UsageError(
            "the experiment has no noise; use `degan new --epsilon E`, or set mode.name: gossip and mode.noise"
        )
    if arguments.coalition and accounting.pairs is not None and accounting.coalition is None:
        raise UsageError(
            f"--coalition {arguments.coalition}: no worker has that many neighbours; give a smaller number"
        )
    if arguments.coalition and accounting.pairs is None:
        raise no_effect("--coalition", "this experiment has no results for single workers")
    record = json.dumps(accounting.as_record())
    print(record if arguments.json else "\n".join(tables(accounting)))
    if Path(file).is_dir() and (arguments.delta, arguments.every, arguments.set) == (DELTA, 1, []):
        # For the report: the run may have started before all results were computed.
        path = Path(file) / PRIVACY
        write_atomically(path, json.dumps(keeping_resumes(accounting.as_record(), read_object(path))))
    return 0


def _print_epsilon(settings: Experiment, file: Path, arguments: argparse.Namespace) -> int:
    """Print the guarantee of `privacy.epsilon`, which needs no accounting."""
    if (arguments.delta, arguments.every, arguments.coalition) != (DELTA, 1, 0):
        raise UsageError(
            "--delta, --every and --coalition apply only to gossip, not to privacy.epsilon; leave them out"
        )
    privacy = settings.privacy
    lines = protection.statement(outgoing_of(settings), run_units.read(file, settings) if file.is_dir() else None)
    assert privacy.epsilon is not None, "the caller has seen it"
    mu = mu_of(privacy.epsilon, privacy.delta)
    record = {"epsilon": privacy.epsilon, "delta": privacy.delta, "mu": mu, "statement": lines}
    print(json.dumps(record) if arguments.json else "\n".join(lines))
    return 0


def _releases(settings: Experiment, file: Path, arguments: argparse.Namespace) -> Releases:
    """The noised releases per step. Except for gossip, they come from the run's record or from a rehearsal."""
    if noise_of(settings) is None or is_gossip(settings):
        return GOSSIP_RELEASES
    record = read_object(file / PRIVACY) if file.is_dir() else {}
    if "vectors" in record and all(item.startswith(("mode.noise", "run.")) for item in arguments.set):
        return Releases(int(record["exchanges"]), int(record["vectors"]))
    from degan import assemble, user_code
    from degan.features.privacy.gossip.guarantee import rehearsed_releases

    user_code.use(arguments.code)
    return rehearsed_releases(assemble.program_of(settings))
