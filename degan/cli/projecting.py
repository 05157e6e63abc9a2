"""`degan project RUN IMAGES --out latents.npz`: find the latents of real images.

The exit code is 0 if any image has a latent. The others are listed on stderr.
"""

import sys
from pathlib import Path

from degan import user_code
from degan.storage.runs import model_names
from degan.trained.inversion.options import ITERATIONS, ProjectOptions
from degan.utils import console, device_option


def _parser() -> console.Parser:
    parser = console.Parser(prog="degan project", description="Find the latents of real images in a trained generator.")
    parser.add_argument("run", metavar="RUN", type=Path, help="a run folder, or a file of degan export")
    parser.add_argument(
        "inputs", metavar="IMAGES", type=Path, nargs="+", help="files or folders, in any format of degan predict"
    )
    parser.add_argument(
        "--out",
        metavar="FILE",
        type=Path,
        required=True,
        help="NAME.npz for the latents; NAME.pairs.png shows each image beside its reconstruction",
    )
    user_code.add_option(parser)
    device_option.add_option(parser)
    parser.add_argument(
        "--worker", type=int, metavar="N", help="use this worker's generator (default: the first that has one)"
    )
    model_names.add_option(parser, has_mixture=True, has_step=True)
    parser.add_argument(
        "--class",
        metavar="CLASS",
        dest="label",
        help="the class of all images (default: its folder's name, or the best fit)",
    )
    parser.add_argument(
        "--class-folders", action="store_true", help="leave out images whose folder is not named after a class"
    )
    parser.add_argument(
        "--iterations",
        type=int,
        default=ITERATIONS,
        metavar="N",
        help=f"optimiser steps for each image (default: {ITERATIONS})",
    )
    parser.add_argument("--pixels-only", action="store_true", help="leave out the perceptual loss, which is faster")
    parser.add_argument("--seed", type=int, default=0, metavar="N", help="seed of the starting latents (default: 0)")
    parser.add_argument(
        "--window",
        type=float,
        nargs=2,
        metavar=("LOW", "HIGH"),
        help="black and white in data of more than 8 bits (default: as in training)",
    )
    parser.add_argument(
        "--as-samples", action="store_true", help="IMAGES are samples as your dataset gives them; do not call it"
    )
    return parser


@console.command("degan project")
def main(argv: list[str]) -> int:
    given = _parser().parse_args(argv)
    options = ProjectOptions(
        given.label, given.class_folders, given.iterations, given.pixels_only, given.seed, given.step
    )
    options.check("--{} {}")
    # Torch takes seconds to load; a mistyped option is reported before that.
    from degan.trained.inversion.output import pairs_path
    from degan.trained.inversion.run import project
    from degan.trained.prediction.run import Request

    request = Request(
        given.run, given.inputs, given.out, given.worker, given.model, given.device, given.window, given.as_samples
    )
    result = project(request, options, lambda text: print(f"degan project: {text}", file=sys.stderr))

    errors = result.arrays["errors"]
    noun = "latent" if len(errors) == 1 else "latents"
    lacking = f"; {result.failed:,} could not be projected" if result.failed else ""
    print(f"{len(errors):,} {noun} for the generator {result.origin} in {given.out}{lacking}")
    print(f"mean error: {errors.mean():.1f} of 255 levels (RMS); the worst is {errors.max():.1f}")
    print(f"each image beside its reconstruction: {pairs_path(given.out)}; protect both files like the images")
    return 0
