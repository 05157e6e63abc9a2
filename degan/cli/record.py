"""`degan record RUN`: prints the audit log of everything that the workers of a run have sent, by day.

The workers write it with `run.record: true`, and always when they have joined a study by an invitation.
"""

import json
from pathlib import Path
from typing import Any

from degan.assemble_outgoing import message_kinds, outgoing_of
from degan.errors import UsageError
from degan.features.privacy import protection, run_units
from degan.features.secure_sum import identities
from degan.features.study.outgoing import STATISTICS
from degan.migrations import audit_logs
from degan.outgoing.kinds import BY_NAME
from degan.storage.runs.folder import SENT, SETTINGS, read_run
from degan.storage.runs.lines import read_lines
from degan.storage.runs.records import as_count
from degan.utils import console


@console.command("degan record")
def main(argv: list[str]) -> int:
    parser = console.Parser(prog="degan record", description="List what the workers of a run have sent, by day.")
    parser.add_argument("run", metavar="RUN", type=Path, help="a run folder")
    parser.add_argument("--json", action="store_true", help="print the records as JSON, with their digests")
    arguments = parser.parse_args(argv)
    sent = {path.parent.name: read_lines(path) for path in sorted(arguments.run.glob(f"w*/{SENT}"))}
    if not sent:
        raise UsageError(f"{arguments.run} has no w*/{SENT}; the workers write it with run.record: true")
    if arguments.json:
        print(json.dumps([{"worker": worker, **line} for worker, lines in sent.items() for line in lines], indent=2))
        return 0
    experiment = read_run(arguments.run, with_images=False).experiment if (arguments.run / SETTINGS).is_file() else None
    seats = dict(enumerate(experiment.seats)) if experiment else {}
    names = {f"{prefix}{worker}": seat for worker, seat in seats.items() for prefix in ("", "w")}
    rows = [(names.get(worker, worker), *_row(line, names)) for worker, lines in sent.items() for line in lines]
    header = ("site" if seats else "worker", "day", "to", "messages", "bytes", "what")
    widths = [max(len(str(row[column])) for row in [header, *rows]) for column in range(len(header))]
    for row in [header, *rows]:
        print("  ".join(str(cell).ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())
    print(f"Not recorded: the relay, or the owner of a Redis, sees {BY_NAME['connection'].what}.")
    statistics_kinds = {kind.name for kind in STATISTICS}
    if any(line.get("kind") in statistics_kinds for lines in sent.values() for line in lines):
        print("Statistics have no noise, and no epsilon covers them; small counts were suppressed.")
        return 0
    print(_describe_guarantee(arguments.run))
    if experiment and experiment.privacy.has_secure_sum:
        print(*identities.summaries(arguments.run, experiment), sep="\n")
    return 0


def _row(line: dict[str, Any], names: dict[str, str]) -> tuple[str, ...]:
    counts = (f"{as_count(line.get(name)) or 0:,}" for name in ("messages", "bytes"))
    receiver = str(line.get("to", ""))
    what = audit_logs.description(line, message_kinds())
    return str(line.get("day", "")), names.get(receiver, receiver), *counts, f"{line.get('kind')}: {what}"


def _describe_guarantee(folder: Path) -> str:
    """A sentence on the noise. It comes from the settings, because only worker 0 writes privacy.json."""
    run = read_run(folder, with_images=False)
    if run.experiment is not None and (run.experiment.has_epsilon or run.experiment.privacy.has_secure_sum):
        return "\n".join(protection.statement(outgoing_of(run.experiment), run_units.read(folder, run.experiment)))
    if run.privacy or (run.experiment is not None and run.experiment.has_noise):
        return f"The vectors had noise; degan privacy {folder} shows what that guarantees."
    if run.experiment is None:
        return f"{folder} has no readable settings, so it is unknown whether noise was added."
    return "Nothing was clipped, and no noise was added: what was sent may reveal something about single samples."
