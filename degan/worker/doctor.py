"""`degan doctor EXPERIMENT`: checks every node and this host, before or during a run.

    settings -> this host: data, networks (which determine the memory that a node needs), device, memory, disk
             -> every node, in parallel (`peers.doctor.checkup`); with --hosts, the links between them
             -> the settings that fit the links
             -> a table, or one JSON document; exit code 2 if anything failed, else 0

The doctor leaves no process, downloads nothing, and writes only the cache of image metadata.
"""

import math
import os
from collections.abc import Sequence

import degan.settings
from degan import user_code
from degan.errors import UsageError
from degan.settings import code_option
from degan.utils.paths import run_folder
from degan.worker.doctor_report import Section, as_json, as_text
from launch.hosts.listing import check_options, parse_hosts
from peers.doctor.findings import FAIL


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
    """Check an experiment; returns 0 if nothing failed, else 2. Raises UsageError."""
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
        check_options(workers, python, overrides)
        return _show([for_script(workers, weights, step_s, gan)], is_json)

    chosen = degan.settings.file_for(file, os.environ, code)
    if not hosts and (python, ssh, sync) != ("python3", "ssh", False):
        raise UsageError("--python, --ssh and --sync say how to reach the hosts; give --hosts too")
    workers = parse_hosts(hosts, python, ssh, sync) if hosts else []
    settings = degan.settings.load(chosen, [*overrides, *([f"peers={len(workers)}"] if hosts else [])], code=code)
    if workers:
        check_options(workers, python, overrides)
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
