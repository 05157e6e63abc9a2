"""`python -m degan.worker.doctor EXPERIMENT`: checks every node and this host, before or during a run.

    settings -> this host: data, networks (which determine the memory that a node needs), device, memory, disk
             -> every node, in parallel (`peers.doctor.checkup`); with --hosts, the links between them
             -> the settings that fit the links
             -> a table, or one JSON document; exit code 2 if anything failed, else 0

The doctor leaves no process, downloads nothing, and writes only the cache of image metadata.
"""

from __future__ import annotations

import math
import os
import sys
from collections.abc import Sequence

import degan.settings
from degan import user_code
from degan.errors import UsageError
from degan.settings import code_option
from degan.utils import console
from degan.utils.paths import run_folder
from degan.worker.doctor_report import Section, as_json, as_text
from launch import options
from launch.hosts.listing import parse_hosts, warn_of_ignored_options
from peers.doctor.findings import FAIL


def _parser() -> console.Parser:
    parser = console.Parser(
        prog="degan doctor", description="Check every node of an experiment, and this host.", allow_abbrev=False
    )
    parser.add_argument(
        "file",
        metavar="EXPERIMENT",
        nargs="?",
        help="experiment file, or the name of a built-in one (default: $DEGAN_CONFIG, else ./experiment.yaml)",
    )
    parser.add_argument("--json", dest="is_json", action="store_true", help="print everything as one JSON document")
    parser.add_argument("--out", metavar="DIR", help="the run folder that will be used (default: runs/NAME)")
    parser.add_argument(
        "--set", dest="overrides", action="append", default=[], metavar="a.b=c", help="override a setting"
    )
    parser.add_argument("--code", metavar="FILE", help=code_option.HELP)
    options.links(parser)
    return parser


def main(argv: Sequence[str] | None = None) -> int:
    """Check an experiment; returns 0 if nothing failed, else 2. A usage error is one line on stderr."""
    return console.run("degan doctor", lambda: command(**vars(_parser().parse_args(argv))))


def command(
    file: str | None,
    overrides: Sequence[str],
    code: str | None,
    is_json: bool,
    out: str | None,
    hosts: str,
    python: str,
    ssh: str,
    sync: bool,
    weights: int | None = None,
    step_s: float | None = None,
    gan: bool = False,
) -> int:
    """Like `main`, with the options as keyword arguments. Raises UsageError."""
    if code_option.is_script(code):
        raise UsageError(
            "the doctor needs the networks, which only a running script has; check a site by degan join --check, or a "
            "worker by degan worker N --script FILE --dry-run; for its settings, give --hosts, --weights and --step-s"
        )
    if weights is not None or step_s is not None or gan:
        if not hosts or not (weights and step_s and weights > 0 and 0 < step_s < math.inf):
            raise UsageError("the settings for a script need --hosts, and positive --weights and --step-s")
        if file or overrides or code or out:
            raise UsageError("--weights replaces the experiment; leave out the file, --set, --code and --out")
        from degan.worker.doctor_links import for_script

        workers = parse_hosts(hosts, python, ssh, sync)
        warn_of_ignored_options(workers, python, overrides)
        return _show([for_script(workers, weights, step_s, gan)], is_json)

    chosen = degan.settings.file_for(file, os.environ, code)
    if not hosts and (python, ssh, sync) != ("python3", "ssh", False):
        raise UsageError("--python, --ssh and --sync say how to reach the hosts; give --hosts too")
    workers = parse_hosts(hosts, python, ssh, sync) if hosts else []
    settings = degan.settings.load(chosen, [*overrides, *([f"peers={len(workers)}"] if hosts else [])], code=code)
    if workers:
        warn_of_ignored_options(workers, python, overrides)
    user_code.use(code)
    if settings.is_script:
        user_code.check_used(settings)
    assert chosen is not None, "only a script has no file, and it has been refused"
    # Torch takes seconds to load; a mistyped key is reported before that.
    from degan.worker.doctor_checks import check

    return _show(check(settings, chosen, run_folder(out, settings.name), workers), is_json)


def _show(sections: list[Section], is_json: bool) -> int:
    print(as_json(sections) if is_json else as_text(sections))
    return 2 if any(finding.state == FAIL for section in sections for finding in section.findings) else 0


if __name__ == "__main__":
    sys.exit(main())
