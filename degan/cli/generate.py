"""`degan generate RUN --count N --out PATH`: samples from a trained generator.

The suffix of PATH selects the output: FILE.png one grid; FILE.npz one array `images` of shape
(N, H, W, C) (points: float32 `points` of shape (N, 2)); DIR/ or a name without a suffix one image per sample;
FILE.gif, FILE.webp or FILE.mp4 an animation of `--interpolate` or `--time-lapse`.
An .npz file also has the latents, for `--latents`.
Images are uint8, or in the units of training images with more than 8 bits.
For a conditional run, the array and the folder include labels. `--dataset` writes class folders and a dataset card.
"""

import argparse
import sys
from pathlib import Path

import degan.settings
from degan import user_code
from degan.errors import UsageError, os_errors
from degan.settings.loading import FILE
from degan.storage.runs import model_names
from degan.trained.synthetic.options import COMMAND, COUNT, PATH_COUNT, DrawOptions, parse_seeds
from degan.utils import console, device_option
from degan.utils.option_checks import DefaultInt, no_effect


def _parser() -> console.Parser:
    parser = console.Parser(prog="degan generate", description="Generate samples from a trained generator.")
    parser.add_argument("run", metavar="RUN", help="a run folder, or a file of degan export")
    user_code.add_option(parser)
    device_option.add_option(parser)
    parser.add_argument(
        "--worker", type=int, metavar="N", help="use this worker's generator (default: the first that has one)"
    )
    model_names.add_option(parser, has_mixture=True, has_step=True)
    parser.add_argument("--cell", type=int, metavar="N", help="with --mixture: use this cell's mixture")
    parser.add_argument("--class", metavar="CLASS", dest="label", help="only this class, by its index or its name")
    parser.add_argument(
        "--count",
        type=int,
        default=DefaultInt(COUNT),
        metavar="N",
        help=f"number of samples (default: {COUNT}), or of paths ({PATH_COUNT})",
    )
    parser.add_argument("--seed", type=int, default=0, metavar="N", help="seed of the whole draw (default: 0)")
    parser.add_argument("--seeds", metavar="LIST", help="one sample for each of these seeds, such as 1,5,9-12")
    parser.add_argument(
        "--latents", metavar="FILE", help="the latents in an .npz file of this command or degan project"
    )
    parser.add_argument(
        "--truncation", type=float, default=1.0, metavar="PSI", help="scale the latents; below 1, samples vary less"
    )
    parser.add_argument(
        "--interpolate",
        type=int,
        metavar="N",
        help="draw a loop through --seeds or --latents, with N samples for each; else random paths of N samples",
    )
    parser.add_argument("--time-lapse", action="store_true", help="draw the same latents at each stored step")
    parser.add_argument("--fps", type=float, metavar="N", help="frames a second (default: 25; 4 for --time-lapse)")
    parser.add_argument("--no-bars", action="store_true", help="cut off the black bars of padded data")
    parser.add_argument(
        "--8-bit", action="store_true", dest="as_8_bits", help="write 0 to 255, also if the data has more bits"
    )
    parser.add_argument(
        "--out",
        required=True,
        metavar="PATH",
        help="FILE.png, FILE.npz, DIR/ for one file per sample, or FILE.gif, .webp or .mp4 for an animation",
    )
    parser.add_argument("--dataset", action="store_true", help="write one folder per class, and a dataset card")
    parser.add_argument(
        "--drop-copies", action="store_true", help="replace all near-copies of training images, as --dataset does"
    )
    parser.add_argument("--keep-copies", action="store_true", help="skip the check for copies of training images")
    parser.add_argument(
        "--set", action="append", default=[], metavar="data.root=DIR", help="where the training data is, for the checks"
    )
    return parser


@console.command("degan generate")
def main(argv: list[str]) -> int:
    arguments = _parser().parse_args(argv)
    count = None if isinstance(arguments.count, DefaultInt) else arguments.count
    options = DrawOptions(
        count,
        arguments.seed,
        arguments.truncation,
        arguments.interpolate,
        arguments.as_8_bits,
        seeds=parse_seeds(arguments.seeds, COMMAND),
        latents=arguments.latents,
        time_lapse=arguments.time_lapse,
        fps=arguments.fps,
        no_bars=arguments.no_bars,
    )
    options.check()
    kind = options.output_kind(arguments.out)
    _check_arguments(arguments, kind)
    # Torch takes seconds to load; a mistyped path is reported before that.
    from degan.trained.synthetic.drawing import StoredGenerator
    from degan.trained.synthetic.output import SampleRequest, draw, without_bars, write
    from degan.trained.synthetic.time_lapse import over_steps
    from degan.trained.synthetic.withholding import without_copies

    run = Path(arguments.run)
    worker = arguments.worker if arguments.cell is None else arguments.cell
    sampler = StoredGenerator.load(run, worker, arguments.model, arguments.device, arguments.step)
    if options.as_8_bits and len(sampler.sample_shape) != 3:
        raise no_effect("--8-bit", "the samples are not images")
    sampler = sampler.with_options(options)
    label = None if arguments.label is None else sampler.label_of(arguments.label, _note)
    stream = draw(sampler, options, label, balanced=arguments.dataset)
    if options.time_lapse:
        stream = over_steps(sampler, stream, run, worker, options)
    if options.no_bars:
        stream = without_bars(sampler, stream, options, kind)
    request = SampleRequest(
        run=run,
        path=Path(arguments.out),
        kind="dataset" if arguments.dataset else kind,
        seed=arguments.seed,
        labels=sampler.drawn if label is None else (label,),
        drop_copies=arguments.drop_copies,
        data=degan.settings.load(run / FILE, arguments.set, is_start=False).data if arguments.set else None,
    )
    if arguments.dataset and sys.stderr.isatty():
        _note("drawing and checking the samples; on a CPU, the checks can take a few minutes")
    if not (arguments.dataset or arguments.drop_copies or arguments.keep_copies):
        stream = without_copies(sampler, stream, options, label, request.data, _note)
    with os_errors(f"cannot write {arguments.out}"):
        results = write(sampler, stream, request, _note)
    amount = f"{stream.count} samples"
    if stream.is_loop:
        amount = f"a loop of {amount}"
    elif stream.steps:
        amount = f"a time-lapse over {len(stream.steps)} steps, up to the samples"
    elif options.interpolate:
        amount = f"{options.draws} path{'s' if options.draws > 1 else ''} of {options.interpolate} samples"
    print(f"{amount} {sampler.origin} in {arguments.out}", *results, sep="\n")
    return 0


def _note(text: str) -> None:
    print(f"degan generate: {text}", file=sys.stderr)


def _check_arguments(arguments: argparse.Namespace, kind: str) -> None:
    """Refuse options that do not fit together. Raises UsageError."""
    if (arguments.interpolate or arguments.time_lapse) and (arguments.dataset or arguments.drop_copies):
        option = "--time-lapse" if arguments.time_lapse else "--interpolate"
        raise UsageError(f"--dataset and --drop-copies need independent samples; leave them out, or {option}")
    if arguments.no_bars and arguments.dataset:
        raise UsageError("--no-bars: the card of --dataset describes and measures square images; leave one of them out")
    if (arguments.seeds or arguments.latents is not None) and (arguments.dataset or arguments.drop_copies):
        raise UsageError("--dataset and --drop-copies replace samples; use --count instead of --seeds or --latents")
    if arguments.model == "mixture" and arguments.worker is not None:
        raise UsageError("--mixture draws from a cell, not a worker; use --cell instead of --worker")
    if arguments.cell is not None and arguments.model != "mixture":
        raise UsageError("--cell chooses a mixture; add --mixture")
    if (arguments.dataset or arguments.drop_copies or arguments.set) and Path(arguments.run).is_file():
        raise UsageError("--dataset, --drop-copies and --set need the run's data; name its folder, not an export")
    if arguments.dataset and kind != "folder":
        raise UsageError(f"--dataset writes a folder, and --out {arguments.out} is a file; use --out DIR/")
    if arguments.keep_copies and (arguments.dataset or arguments.drop_copies or arguments.set):
        raise UsageError("--keep-copies skips the checks; leave it out, or --dataset, --drop-copies and --set")
    for setting in arguments.set:
        if not setting.startswith("data.") or setting.startswith(("data.split", "data.download")):
            raise UsageError(f"--set {setting.partition('=')[0]}: expected the data's location, such as data.root=DIR")
