"""`python -m degan.worker.prepare --config FILE`: run once before the workers, to prepare the data and the metrics.

It downloads the dataset if the settings ask for that, checks every image of a folder, and prints a summary. It also
trains and caches the classifier that the metrics use.
"""

import contextlib
import functools
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import numpy as np
import torch

import degan.settings
from degan import assemble, datasets, models, user_code
from degan.core.job import capacity, trackers
from degan.core.job.process import inherited
from degan.core.job.rehearse import rehearse
from degan.core.job.setup import LoadedData, check_classes, read
from degan.core.runtime.task_check import check_task
from degan.data import readiness
from degan.data.base import Source
from degan.data.shard import Shard
from degan.data.sharding import split
from degan.datasets import dataset
from degan.errors import DamagedError, DataError
from degan.metrics import feature_classifier, held_out
from degan.metrics.evaluators import create_evaluator
from degan.models import classifiers, custom, pretrained
from degan.settings import code_option
from degan.settings.schema.data import SITE_DATASETS
from degan.settings.schema.models import Pretrained
from degan.storage.artifacts.checkpoints import Checkpoints, check_same_data, read_manifest
from degan.training import build
from degan.training.device.choice import fallback_warning, take_device
from degan.training.gan import reach
from degan.training.learner import keep_local
from degan.training.learner.flat import count_parameters
from degan.training.optim.names import DISCRIMINATOR, GENERATOR
from degan.utils import backend_flags, console
from degan.utils.logs import Log, PipeFormatter, TerminalHandler

DOWNLOADABLE_DATASETS = ("mnist", "fashion-mnist", "cifar10")


@console.command("degan")
def main(argv: list[str]) -> int:
    parser = console.Parser(prog="python -m degan.worker.prepare", description=__doc__.splitlines()[0])
    parser.add_argument("--config", required=True, metavar="FILE")
    parser.add_argument("--code", metavar="FILE", help=code_option.HELP)
    parser.add_argument("--dry-run", action="store_true", help="check alone; download and train nothing")
    parser.add_argument("--run", metavar="DIR", type=Path, help="with --dry-run: the run that would be resumed")
    args = parser.parse_args(argv)
    if args.dry_run:
        dry_run(args.config, args.code, args.run)
    else:
        prepare(args.config, args.code)
    return 0


def prepare(
    file: str, code: str | None = None, run_isolated: Callable[[Callable[[], object]], object] = lambda work: work()
) -> tuple[degan.settings.Experiment, list[LoadedData]]:
    """Prepare an experiment whose workers all run on this host, and print the data's summary and the stages.

    Args:
        code: the file with custom networks and data.
        run_isolated: runs work that trains or starts threads; the fork server runs it in a child process.

    Returns:
        The settings, and the data: one entry per worker if `data.root` is a list, else one entry for all.

    Raises:
        UsageError: the data is missing, one of the workers could not train with it, or the memory is too small.
    """
    # The launcher shows standard output as it comes.
    handler = TerminalHandler(sys.stdout)
    handler.setFormatter(PipeFormatter())
    log = Log(handler)
    with log.taking_over():
        settings = degan.settings.load(file, code=code).of_run(Path(file).parent)
        log.show("preparing the data and the metrics")
        # The details help to check how the user's own data was read; the workers' logs have them for any data.
        sites = _load_and_check(settings, code, log, shows_details=settings.data.name in SITE_DATASETS)

        # The hub's client has threads, which no fork of this process may inherit.
        for name in pretrained.required_weights(settings):
            run_isolated(functools.partial(pretrained.load, name))
        # With DINOv2 step 0 is not evaluated, so the first samples need not wait for the classifier.
        for worker, data in enumerate(sites):
            if settings.run.evaluate_every and settings.classifier is None and not settings.run.dinov2_metrics:
                run_isolated(functools.partial(feature_classifier.load_or_train, data.source))
            if _has_custom_functions(settings, code):
                run_isolated(functools.partial(_check_task, settings.at_site(worker), data.source))
        if settings.mode.is_own:
            run_isolated(lambda: rehearse(settings, build.on_cpu(settings, sites[0].source), assemble.dry_run))
        elif _may_need_a_leader(settings):
            run_isolated(lambda: assemble.dry_run(settings, build.on_cpu(settings, sites[0].source)))
    return settings, [data._replace(generators=inherited.generators(data.generators) if code else ()) for data in sites]


def _has_custom_functions(settings: degan.settings.Experiment, code: str | None) -> bool:
    return settings.loss == "own" or (settings.classifier is not None and bool(code))


def _may_need_a_leader(settings: degan.settings.Experiment) -> bool:
    """Only a rehearsal shows whether an algorithm in rounds works with an all-reduce."""
    return settings.mode.traits.has_rounds and settings.mode.traits.all_reduces


def dry_run(file: str, code: str | None, run: Path | None) -> None:
    """Run the startup checks of a run, and print what was found. Raises as `prepare`.

    Args:
        run: the folder of the run that would be resumed.
    """
    log = Log(TerminalHandler(sys.stdout))
    with log.taking_over():
        settings = degan.settings.load(file, code=code).of_run(run or Path(file).parent)
        if settings.data.download and settings.data.root and settings.data.name in DOWNLOADABLE_DATASETS:
            settings = msgspec.structs.replace(settings, data=msgspec.structs.replace(settings.data, download=False))
            try:
                datasets.dataset(settings.at_site(0).data).read("test")
            except DataError:
                log.show("data: not checked, because the run would download it first")
                return

        sites = _load_and_check(settings, code, log)
        data = sites[0]
        take_device(settings.device)
        if warning := fallback_warning(settings.device):
            log.warn(f"warning: {warning}")
        for worker, site in enumerate(sites if _has_custom_functions(settings, code) else ()):
            _check_task(settings.at_site(worker), site.source)
        if settings.mode.is_own:
            rehearse(settings, build.on_cpu(settings, data.source), assemble.dry_run)
        elif _may_need_a_leader(settings):
            assemble.dry_run(settings, build.on_cpu(settings, data.source))

        if run is not None:
            checkpoints = Checkpoints(run / "w0" / "checkpoints", keep=1)
            for step in checkpoints.steps()[-1:]:
                # A worker skips a damaged checkpoint.
                with contextlib.suppress(DamagedError):
                    values = read_manifest(checkpoints.path(step), skips_large=True)["values"]
                    check_same_data(step, values, data.found, log.show, data.history, data.changes, settings.unit)


def _load_and_check(
    settings: degan.settings.Experiment, code: str | None, log: Log, shows_details: bool = True
) -> list[LoadedData]:
    """Load the data, and check that all workers can train with it. Raises as `prepare`."""
    trackers.check(settings)
    user_code.use(code)
    user_code.check_used(settings)
    backend_flags.apply_inherited()

    sites = []
    for worker in range(len(settings.data.site_roots) or 1):
        site_settings = settings.at_site(worker)
        sites.append(data := read(dataset, site_settings))
        warnings = [] if site_settings.data.is_test_only else held_out.check(settings, data.found)
        log.show("\n".join([*data.found.lines(shows_details), *warnings]))
        if worker >= settings.workers and data.found.classes != sites[0].found.classes:
            raise DataError(
                f"run.test_sites: worker {worker} has other classes than worker 0; declare those of all sites in "
                "data.classes"
            )
    readiness.check_alike([readiness.inferred(settings.at_site(n), site.history) for n, site in enumerate(sites)])
    if held_out.has_identical_shards(settings) and not settings.run.evaluate_only:
        log.show(f"data: warning: {held_out.SAME_DATA_WARNING}")
    capacity.check(settings, settings.places, check_fit(settings, data.source))
    if settings.init_from:
        assemble.learner_builder(settings)(settings, data.source, data.found, 0, torch.device("cpu"), log.show)
    return sites


def check_fit(settings: degan.settings.Experiment, source: Source) -> int:
    """Check the mode, each worker's shard, and that the networks fit the data; returns their parameter count.

    Raises:
        UsageError: one of the workers could not train with this data.
    """
    assemble.check(settings)
    parts = split(settings.data.split, source.labels, settings.workers, settings.seed, source.people)

    shape = source.sample_shape
    classes = len(source.classes)
    check_classes(settings, source, parts)
    if settings.classifier is not None:
        networks = {"classifier": classifiers.build(settings.classifier, shape, classes)}
        if settings.is_paired:
            networks[DISCRIMINATOR] = custom.build_model(DISCRIMINATOR)
    else:
        networks = dict(zip((GENERATOR, DISCRIMINATOR), models.pair_of(settings, shape, classes), strict=True))
    keep_local.check(settings, networks)
    reach.check(settings, networks, source)
    return sum(map(count_parameters, networks.values()))


def _check_task(settings: degan.settings.Experiment, source: Source) -> None:
    """Try the user's functions on the first worker's device, as a worker in a new process would."""
    if settings.data.is_test_only:
        return
    device = take_device(settings.device)
    learner = build.of_source(settings, source, 0, device)
    shard = Shard(source, np.arange(len(source)), settings.seed, 0, settings.data.batch_size, settings.data.flip)
    if not isinstance(settings.classifier, Pretrained):
        # The loss may need standardised inputs.
        learner.adapt_to(shard)
    check_task(learner, shard, create_evaluator(dataset, settings, None, device, source))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
