"""`degan attack RUN`: attacks on the recordings of a run, after its training.

The findings go into RUN/attacks.jsonl, from which the run's page and `degan compare` read them.
"""

import itertools
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from degan import user_code
from degan.errors import UsageError
from degan.features.attack import KINDS, default_kinds, module_of, refusal
from degan.reports.page import write_page
from degan.reports.pages.run_page import run_page
from degan.reports.text import or_dash
from degan.storage.runs.findings import FILE, AttackFinding, as_line, read_findings, write_findings
from degan.storage.runs.folder import read_run
from degan.utils import console


def _parser() -> console.Parser:
    parser = console.Parser(prog="degan attack", description="Run privacy attacks on a run's recorded messages.")
    parser.add_argument("run", metavar="RUN", type=Path, help="a run folder with recordings (mode.record)")
    user_code.add_option(parser)
    parser.add_argument(
        "--kind", action="append", metavar="NAME", help=f"one of {', '.join(KINDS)}; default: all but lira"
    )
    parser.add_argument("--seed", type=int, default=0, metavar="N", help="the random seed (default: 0)")
    parser.add_overrides()
    parser.add_argument("--json", action="store_true", help="print one JSON line per result instead of a table")
    return parser


@console.command("degan attack")
def main(argv: list[str]) -> int:
    arguments = _parser().parse_args(argv)
    for kind in arguments.kind or ():
        if kind not in KINDS:
            raise UsageError(f"--kind {kind}: no such attack; one of {', '.join(KINDS)}")
    if not 0 <= arguments.seed < 2**63:
        raise UsageError(f"--seed {arguments.seed}: expected 0 to {2**63 - 1}")
    # Torch takes seconds to load; a mistyped option is reported before that.
    from degan.features.attack.evidence import Evidence

    evidence = Evidence(arguments.run, arguments.set, arguments.seed)
    for kind in arguments.kind or ():
        if reason := refusal(kind, evidence.settings):
            raise UsageError(f"--kind {kind}: {reason}")
    if damaged := read_findings(arguments.run)[1]:
        print(f"degan attack: removing {damaged} damaged lines of {arguments.run / FILE}", file=sys.stderr)
    for kind in dict.fromkeys(arguments.kind or default_kinds(evidence.settings)):
        findings = list(module_of(kind).attack(evidence))
        write_findings(arguments.run, kind, findings)
        print(*(map(as_line, findings) if arguments.json else _rows(findings)), sep="\n", flush=True)
    write_page(arguments.run / "report.html", run_page(read_run(arguments.run)))
    return 0


def _rows(findings: Iterable[AttackFinding]) -> Iterator[str]:
    """One row per attack and case, with the metrics over all workers and classes."""
    overall = [finding for finding in findings if finding.is_whole and finding.value is not None]
    for (attack, case), group in itertools.groupby(overall, lambda finding: (finding.attack, finding.case)):
        yield f"{attack:<12} {case:<13} {'  '.join(map(_format_finding, group))}"


def _format_finding(finding: AttackFinding) -> str:
    """`AUC 0.71 (0.68 to 0.74)`, `top 1 0.9 (chance 0.125)`."""
    text = f"{finding.title} {or_dash(finding.value)}"
    if finding.measure == "auc":
        return f"{text} ({or_dash(finding.low)} to {or_dash(finding.high)})"
    return text if finding.low is not None else f"{text} (chance {or_dash(finding.chance)})"
