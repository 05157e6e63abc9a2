"""`degan evaluate RUN`: measure the newest checkpoints of a run, with the run's own metrics."""

import sys

from degan import user_code
from degan.errors import UsageError
from degan.storage.runs import model_names
from degan.utils import console, device_option
from degan.utils.advancing import shown_by
from degan.utils.option_checks import DefaultInt, check_not_overridden

PROGRESS_S = 10.0


def _parser() -> console.Parser:
    parser = console.Parser(prog="degan evaluate", description="Evaluate a run's newest checkpoints.")
    parser.add_argument("run", metavar="RUN", help="a run folder, or a file of degan export")
    user_code.add_option(parser)
    device_option.add_option(parser)
    parser.add_argument("--worker", type=int, metavar="N", help="only this worker (default: all)")
    parser.add_argument(
        "--mean", action="store_true", help="evaluate the mean of all workers' weights, and their distance"
    )
    model_names.add_option(parser, has_mixture=True)
    parser.add_argument(
        "--baseline", action="store_true", help="compute each worker's verdict: its metric alone and together"
    )
    parser.add_argument(
        "--samples", type=int, metavar="N", help="number of samples (default: the run's evaluate_samples)"
    )
    parser.add_argument(
        "--part",
        choices=("test", "valid", "all"),
        help="of the data (default: test; all of data that the run has never trained on)",
    )
    parser.add_argument("--seed", type=int, default=DefaultInt(0), metavar="N", help="seed of the latents (default: 0)")
    parser.add_argument("--inception", metavar="FILE", help="Inception-v3 weights, for FID on Inception features")
    parser.add_argument(
        "--full-fid", action="store_true", help="with --inception: only FID, of 50,000 samples to the training set"
    )
    parser.add_overrides()
    parser.add_argument("--json", action="store_true", help="print one JSON line per metric instead of a table")
    return parser


@console.command("degan evaluate")
def main(argv: list[str]) -> int:
    arguments = _parser().parse_args(argv)
    if not 0 <= arguments.seed < 2**63:
        raise UsageError(f"--seed {arguments.seed}: expected 0 to {2**63 - 1}")
    if arguments.full_fid and arguments.inception is None:
        raise UsageError("--full-fid needs the weights of the 2015 Inception network; add --inception FILE")
    if arguments.full_fid and (arguments.baseline or arguments.mean or arguments.part):
        raise UsageError("--full-fid measures one generator on the training set; leave out --baseline, --mean, --part")
    check_not_overridden(arguments.set, "device", "--device", arguments.device)
    check_not_overridden(arguments.set, "run.evaluate_samples", "--samples", arguments.samples)
    # Torch takes seconds to load; a mistyped option is reported before that.
    from degan.cli.checkpoint_metrics import evaluate

    with shown_by(lambda part, done: print(f"degan evaluate: {part} {done:.0%}", file=sys.stderr), PROGRESS_S):
        return evaluate(arguments)
