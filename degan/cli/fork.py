"""`degan fork`: its command line. The help loads no torch."""

from degan.utils import console
from degan.utils.logs import Log


def main(argv: list[str]) -> int:
    parser = console.Parser(prog="degan fork", description="Branch a new run from a checkpoint, with other rates.")
    parser.add_argument("run", metavar="RUN", help="the run folder, which stays as it is")
    parser.add_argument("--out", metavar="NEW", required=True, help="a new run folder")
    parser.add_argument("--step", metavar="N", type=int, help="the checkpoint to begin with; default: the newest")
    help_text = "change a rate, the schedule or the length; repeatable"
    parser.add_argument("--set", metavar="a.b=c", action="append", default=[], help=help_text)
    arguments = parser.parse_args(argv)

    from degan.cli.forking import fork

    fork(arguments.run, arguments.out, arguments.step, arguments.set, Log())
    return 0
