"""`python -m degan.planning.survey REQUEST`: inspects the data and this machine, and prints their plan as JSON.

`degan new` runs it as a process, because the launcher loads no torch. The request has `survey`'s arguments, in YAML.
"""

import json
import sys
from collections.abc import Sequence

import msgspec

import degan.settings
from degan.data.sharding import split
from degan.errors import DataError
from degan.planning.data_survey import inspect_data
from degan.planning.inputs import Options, Plan
from degan.planning.machine_survey import inspect_machine, missing_weights
from degan.planning.plan import plan
from degan.planning.stopwatch import Stopwatch, local_link
from degan.settings import yaml_text
from degan.training.device.choice import fallback_warning, take_device
from degan.utils import console
from degan.utils.allocator import reuse_large_blocks
from degan.worker.prepare import check_fit
from peers.doctor.link import Link


def survey(options: Options, has_data: bool, links: Sequence[Link] = (), speeds: Sequence[float] = ()) -> Plan:
    """Plan for the data, if it is here, and for this machine. `links` and `speeds` are those of the hosts.

    Raises:
        UsageError: a run would stop, because the images cannot be read, or do not fit the workers or the networks.
    """
    machine = inspect_machine(options)._replace(
        links=tuple(links) if options.hosts else (local_link(),), speeds=tuple(speeds)
    )
    warnings = [warning] if (warning := fallback_warning(options.device or "auto")) else []
    found = train = None
    try:
        found, train = inspect_data(options) if has_data else (None, None)
    except DataError as error:
        # The files of a built-in dataset may arrive before the run.
        if options.is_folder or options.minutes:
            raise
        warnings.append(str(error))
    if found is not None and train is not None:
        stopwatch = Stopwatch(train, found, take_device(options.device or "auto"))
        machine = machine._replace(
            speed=stopwatch, missing_weights=missing_weights(options, options.kind or found.kind)
        )

    result = plan(options, found, machine)
    settings = degan.settings.build(result.blocks)
    if train is not None and options.is_folder:
        split(settings.data.split, train.labels, settings.workers, settings.seed)
        if settings.recipe:
            check_fit(settings, train.resized(settings.image_size))
    return result._replace(warnings=[*warnings, *result.warnings])


def _print_plan() -> int:
    reuse_large_blocks()
    request = degan.settings.parse(sys.argv[1])
    links = msgspec.convert(request["links"], list[Link])
    result = survey(msgspec.convert(request["options"], Options), request["has_data"], links, request["speeds"])
    # The blocks are YAML, because JSON would turn the numbers of `data.label_map` into text.
    print(json.dumps([yaml_text.dump(result.blocks), result.lines, result.warnings]))
    return 0


if __name__ == "__main__":
    sys.exit(console.run("degan", _print_plan))
