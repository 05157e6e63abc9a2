"""A run folder as one HTML page: `degan report RUN` writes RUN/report.html. The command loads no torch."""

import sys
from pathlib import Path

from degan.errors import UsageError
from degan.reports.pages.run_page import write_report
from degan.storage.runs.folder import read_run
from degan.utils import console
from launch import options


@console.command("degan report")
def main(argv: list[str]) -> int:
    parser = console.Parser(prog="degan report", description="Write RUN/report.html from a run folder.")
    parser.add_argument("run", metavar="RUN", type=Path, help="a run folder, finished or not, or a study file")
    parser.add_argument(
        "--out", metavar="DIR", help="folder for a study's report and final model; default: runs/NAME-study"
    )
    parser.add_argument("--real-images", action="store_true", help="show the training images of your own data too")
    options.experiments(parser)
    arguments = parser.parse_args(argv)
    if arguments.run.is_file():
        if arguments.real_images:
            raise UsageError("--real-images needs a run folder, because an organiser has no images; leave it out")
        from degan.features.study.organiser import report
        from launch.output import Output

        return report.write(str(arguments.run), arguments.out, Output(), arguments.numbers)
    if arguments.numbers:
        raise UsageError(f"--experiment: expected the file of a study, but got {arguments.run}; leave it out")
    if arguments.out is not None:
        raise UsageError("--out applies only to a study file, and a run's report goes into its folder; leave it out")
    print(write_report(arguments.run, arguments.real_images))
    if arguments.real_images:
        run = read_run(arguments.run)
        if not run.nearest and not any(image.is_reals for image in run.sample_grids):
            print("warning: this folder has no real images; they are on the hosts with the data", file=sys.stderr)
    return 0
