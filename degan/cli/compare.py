"""Run folders side by side: `degan compare RUN RUN ... --out compare.html`.

The output is a self-contained page, the tables as Markdown, or everything as JSON.
`degan.reports.pages.compare_data` documents the comparison. The command imports no torch, so it starts quickly.
"""

from collections.abc import Sequence
from pathlib import Path

from degan.errors import UsageError
from degan.reports.page import write_page
from degan.reports.pages.compare_data import groups, read
from degan.reports.pages.compare_page import compare_page
from degan.reports.pages.compare_tables import as_json, as_markdown
from degan.utils import console
from launch import options

DEFAULT_OUT = Path("compare.html")


@console.command("degan compare")
def main(argv: list[str]) -> int:
    parser = console.Parser(prog="degan compare", description="Compare runs.")
    parser.add_argument(
        "runs", metavar="RUN", type=Path, nargs="+", help="a run folder, finished or not; or one study file"
    )
    options.experiments(parser)
    parser.add_argument("--out", metavar="FILE", type=Path, help=f"the page; default: {DEFAULT_OUT}")
    parser.add_argument("--markdown", action="store_true", help="print the tables as Markdown (a page only with --out)")
    parser.add_argument("--json", action="store_true", help="print everything as JSON (a page only with --out)")
    arguments = parser.parse_args(argv)
    if len(arguments.runs) == 1 and arguments.runs[0].is_file():
        print(
            *_compare_study(arguments.runs[0], arguments.numbers, arguments.out, arguments.markdown, arguments.json),
            sep="\n\n",
        )
        return 0
    if arguments.numbers:
        raise UsageError("--experiment: expected the file of a study, but got run folders; leave it out")
    print(*compare(arguments.runs, arguments.out, arguments.markdown, arguments.json), sep="\n\n")
    return 0


def _compare_study(file: Path, numbers: list[int], out: Path | None, markdown: bool, print_json: bool) -> list[str]:
    """Like `compare`, for the submitted experiments of a study."""
    from degan.features.study.organiser import experiments

    comparison = experiments.comparison(str(file), numbers)
    texts = [comparison.markdown()] if markdown else []
    texts += [comparison.json()] if print_json else []
    if out is not None or not texts:
        write_page(out or DEFAULT_OUT, comparison.page("degan compare"))
    return texts or [comparison.markdown(), str(out or DEFAULT_OUT)]


def compare(runs: Sequence[Path], out: Path | None, markdown: bool = False, as_data: bool = False) -> list[str]:
    """Read the runs, write the page if one is requested, and return the text to print.

    Args:
        out: the page; None means `DEFAULT_OUT`, or no page if the tables or the data are printed.

    Raises:
        UsageError: fewer than two run folders are given, or the page cannot be written.
    """
    entries = read(runs)
    grouped = groups(entries)
    texts = [as_markdown(entries, grouped)] if markdown else []
    texts += [as_json(entries, grouped)] if as_data else []
    if out is not None or not texts:
        write_page(out or DEFAULT_OUT, compare_page(entries, grouped))
    # Keep stdout machine-readable: print the page's name only if nothing else is printed.
    return texts or [str(out or DEFAULT_OUT)]
