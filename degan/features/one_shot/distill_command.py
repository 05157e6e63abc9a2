"""`degan distill RUN`: the stages of a one-shot run after the exchange, from the files of its workers.

They need no Redis and no peer. An interrupted stage resumes.
"""

from pathlib import Path

import degan.settings
from degan import user_code
from degan.errors import UsageError
from degan.utils import console

STAGES = ("synthesise", "student", "evaluate")


def _parser() -> console.Parser:
    parser = console.Parser(
        prog="degan distill",
        description="Synthesise images from a run's teachers, then train and evaluate a student.",
    )
    parser.add_argument("run", metavar="RUN", type=Path, help="the run folder of a one-shot run")
    user_code.add_option(parser)
    parser.add_argument("--worker", type=int, metavar="N", help="only the student of this worker (default: all)")
    parser.add_argument("--stage", choices=STAGES, help="only this stage (default: all, in this order)")
    parser.add_overrides()
    return parser


@console.command("degan distill")
def main(argv: list[str]) -> int:
    arguments = _parser().parse_args(argv)
    # Torch takes seconds to load; a mistyped option is reported before that.
    from degan.core.runtime.final_exchange.bundle import FOLDER
    from degan.data.shard import Shard
    from degan.data.sharding import split
    from degan.datasets import dataset, load
    from degan.features.one_shot.stages import Stages, read_bundles
    from degan.metrics.task_evaluator import TaskEvaluator
    from degan.settings.loading import FILE
    from degan.settings.schema.modes.one_shot import OneShot
    from degan.training.build import of_source
    from degan.training.device.choice import take_device

    run = arguments.run
    if not (run / FILE).is_file():
        raise UsageError(f"{run} is not a run folder (it has no {FILE}); name the folder of a run")
    settings = degan.settings.load(run / FILE, arguments.set, is_start=False)
    if not isinstance(settings.mode, OneShot):
        raise UsageError(f"{run} is not a one-shot run; its mode.name is {settings.mode.__struct_config__.tag}")
    workers = sorted(int(path.parent.name[1:]) for path in run.glob(f"w[0-9]*/{FOLDER}"))
    if arguments.worker is not None:
        workers = [worker for worker in workers if worker == arguments.worker]
    if not workers:
        whose = "no worker has" if arguments.worker is None else f"worker {arguments.worker} has no"
        raise UsageError(f"{run}: {whose} bundles here; wait until the teachers finish training")
    device = take_device(settings.device)
    for worker in workers:
        if worker == workers[0] or settings.data.site_roots:
            settings = settings.at_site(worker)
            source = load(settings.data, settings.image_size, "train")
            parts = split(settings.data.split, source.labels, settings.workers, settings.seed, source.people)
            evaluator = TaskEvaluator(dataset, settings, source)

        def show(line: str, worker: int = worker) -> None:
            print(f"w{worker} {line}", flush=True)

        learner = of_source(settings, source, worker, device)
        shard = Shard(source, parts[worker], settings.seed, worker, settings.data.batch_size)
        home = run / f"w{worker}"
        bundles = read_bundles(settings, home, learner)
        Stages(settings, home, bundles, learner.sample_shape, shard, evaluator, device, show, show).run(arguments.stage)
    return 0
