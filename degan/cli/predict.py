"""`degan predict RUN_OR_FILE INPUT --out predictions.csv`: apply a trained model to new data.

The exit code is 0 if any sample has a prediction. Files without a prediction are listed on stderr.
"""

import sys
from pathlib import Path

from degan import user_code
from degan.storage.runs import model_names
from degan.utils import console, device_option


def _parser() -> console.Parser:
    parser = console.Parser(prog="degan predict", description="Apply a trained model to new data.")
    parser.add_argument("run", metavar="RUN_OR_FILE", type=Path, help="a run folder, or a file of degan export")
    parser.add_argument(
        "inputs",
        metavar="INPUT",
        type=Path,
        nargs="+",
        help="image, DICOM, NIfTI, .npz, zip, tar or Parquet files, or folders of them",
    )
    parser.add_argument(
        "--out", metavar="FILE", type=Path, required=True, help="FILE.csv for a classifier, FILE.npz for any model"
    )
    user_code.add_option(parser)
    parser.add_argument(
        "--worker", type=int, metavar="N", help="use this worker's model (default: the first that has one)"
    )
    model_names.add_option(parser)
    device_option.add_option(parser)
    parser.add_argument(
        "--window",
        type=float,
        nargs=2,
        metavar=("LOW", "HIGH"),
        help="black and white in data of more than 8 bits (default: as in training)",
    )
    parser.add_argument(
        "--as-samples", action="store_true", help="INPUT holds samples as your dataset gives them; do not call it"
    )
    return parser


@console.command("degan predict")
def main(argv: list[str]) -> int:
    arguments = _parser().parse_args(argv)
    # Torch takes seconds to load; a mistyped option is reported before that.
    from degan.data.names import shown
    from degan.trained.prediction.run import Request, predict

    request = Request(
        arguments.run,
        arguments.inputs,
        arguments.out,
        arguments.worker,
        arguments.model,
        arguments.device,
        arguments.window,
        arguments.as_samples,
    )
    result = predict(request, keeps_answers=False)
    for line in [*result.notes, *(f"no prediction for {shown(name)}: {why}" for name, why in result.failed.items())]:
        print(f"degan predict: {line}", file=sys.stderr)

    lacking = f"; {len(result.failed):,} could not be predicted" if result.failed else ""
    noun = "prediction" if result.count == 1 else "predictions"
    print(f"{result.count:,} {noun} of {result.training} in {arguments.out}{lacking}")
    return 0
