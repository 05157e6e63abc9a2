"""`python -m degan.features.study.stats N`: a site's answer to `degan stats`. The site's service starts it."""

import argparse
import contextlib
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import get_args

import msgspec

import degan.settings
from degan import user_code
from degan.assemble_outgoing import outgoing_of
from degan.core.job.console import Console
from degan.core.runtime import connect
from degan.core.runtime.gate import Gate
from degan.data.data_set import DataSet
from degan.errors import UsageError
from degan.features.secure_sum.differences import is_guarded
from degan.features.secure_sum.identities import Identities
from degan.features.secure_sum.masks import BeforeMask, Keyring
from degan.features.secure_sum.sum_guard import SumGuard
from degan.features.secure_sum.sum_record import SumRecord
from degan.features.study.outgoing import of_statistics
from degan.features.study.stats import messages as statistics
from degan.features.study.stats.contribution import accepted_cohort, contribution_of
from degan.features.study.stats.masked_sum import Answers, MaskedSum
from degan.features.study.stats.messages import LOWEST_MIN_COUNT, MIN_COUNT, Refusal, Share, StatsAnswer
from degan.features.study.stats.summarise import read_dataset, summarise
from degan.settings.loading import FILE
from degan.settings.peers_wording import degan_wording
from degan.settings.schema.experiment import Experiment
from degan.settings.schema.privacy import MIN_SITES, Fingerprint
from degan.storage.runs.provenance import MARK_TTL_S, seats_of
from degan.utils import console
from degan.utils.atomic import write_atomically
from degan.utils.service_terms import absent_workers, approved, min_patients
from peers.errors import PeersError

POLL_S = 0.2
# In the run folder: the summary that this site has sent, or has added to a sum.
SUMMARY_FILE = "statistics.json"
# Beside it: the last message that revealed anything, for a relay that has lost it.
ANSWER_FILE = "answer.msgpack"


class RelayBoard:
    """The answers at the relay; see `degan.features.study.stats.masked_sum.AnswerBoard`.

    Args:
        absent: returns the workers that will not answer.
        kept: the file for this site's answer.
    """

    def __init__(self, gate: Gate, settings: Experiment, absent: Callable[[], Collection[int]], kept: Path):
        self._gate = gate
        self._kept = kept
        self._seats = seats_of(settings)
        self._timeout_s = settings.bus.stall_timeout_s
        self._absent = absent

    def post(self, answer: StatsAnswer) -> None:
        # By the most that it reveals.
        kind = "stats" if answer.summary else "masked_stats" if answer.masked or answer.total else "stats_offer"
        if answer.is_final or answer.masked:
            write_atomically(self._kept, msgspec.msgpack.encode(answer))
        self._gate.leave_statistics(kind, msgspec.msgpack.encode(answer), MARK_TTL_S)

    def kept(self) -> StatsAnswer | None:
        return statistics.decode(self._kept.read_bytes()) if self._kept.exists() else None

    def read(self) -> Answers:
        answers = {
            worker: statistics.decode(message) for worker, message in sorted(self._gate.get_finish_marks().items())
        }
        return {self._seats[worker]: answer for worker, answer in answers.items() if answer is not None}

    def wait(self, awaited: Callable[[Answers], Collection[str]]) -> Answers:
        deadline_s = time.monotonic() + self._timeout_s
        while True:
            # A site that has answered and ended counts as absent, so read the absent seats before the answers.
            absent = {seat for worker, seat in enumerate(self._seats) if worker in self._absent()}
            answers = self.read()
            # No answers at all: the relay is unreachable, since this site has posted one.
            if (answers and set(awaited(answers)) <= absent) or time.monotonic() > deadline_s:
                return answers
            time.sleep(POLL_S)


def answer(
    settings: Experiment, worker: int, board: RelayBoard, options: argparse.Namespace, log: Callable[[str], None]
) -> None:
    """Answer one request. Raises UsageError, PeersError."""
    previous = board.kept() or board.read().get(seats_of(settings)[worker], StatsAnswer())
    if previous.is_final or previous.masked:
        # Never answer twice: a second contribution could be masked for a different cohort.
        board.post(previous if previous.is_final else msgspec.structs.replace(previous, refusal=Refusal.INCOMPLETE))
        return

    dataset = read_dataset(settings)
    summary = summarise(settings, worker, options.min_count, dataset)
    if summary is None or summary.patients < min_patients():
        final = StatsAnswer(refusal=Refusal.FEW_PATIENTS)
    else:
        write_atomically(options.out / SUMMARY_FILE, msgspec.json.format(msgspec.json.encode(summary)))
        cohort, before_mask = _check_record(dataset, settings, worker, options)
        final = StatsAnswer(summary=summary)
        if options.share == "sum":
            keyring = _keyring(settings, worker, options, log, before_mask)
            final = MaskedSum(summary, keyring, settings.name, cohort, board, log).run()
    board.post(final)

    if final.refusal is not None:
        log(f"this site has no part in the statistics: {final.refusal.value}")
    else:
        how = f"in a sum of {', '.join(final.cohort)}" if final.total else "for the organiser and the other sites"
        log(f"sent {options.out / SUMMARY_FILE}, {how}")


def _check_record(
    dataset: DataSet, settings: Experiment, worker: int, options: argparse.Namespace
) -> tuple[tuple[str, ...], BeforeMask]:
    """Compare the answer with the site's earlier sums; an unmasked one is then recorded. Raises as `SumGuard`.

    Returns:
        For a masked sum, its `accepted_cohort`, and the function that records it.
    """
    if not is_guarded(settings):
        return (), lambda cohort: None
    new = contribution_of(dataset, settings, worker, options.min_count, is_masked=options.share == "sum")
    if not new.is_masked:
        SumGuard(new, options.out).release_unmasked(seats_of(settings))
        return (), lambda cohort: None

    cohort = accepted_cohort(new, SumRecord().of_seat(new.study, new.seat), approved())
    guard = SumGuard(msgspec.structs.replace(new, cohort=cohort or new.seats), options.out)
    guard.check()
    return cohort, guard.release_masked


def _keyring(
    settings: Experiment, worker: int, options: argparse.Namespace, log: Callable[[str], None], before_mask: BeforeMask
) -> Keyring:
    privacy = settings.privacy
    min_sites = max(MIN_SITES, options.min_sites, privacy.min_sites(settings.workers) if privacy.has_secure_sum else 0)
    privacy = msgspec.structs.replace(
        privacy, secure_sum=min_sites, identities=(*privacy.identities, *options.identities)
    )
    sum_settings = msgspec.structs.replace(settings, privacy=privacy)
    return Keyring(sum_settings, worker, 1, Identities(sum_settings, worker, options.site_folder), log, before_mask)


def _parse_fingerprints(text: str) -> tuple[str, ...]:
    """Raises UsageError."""
    try:
        return msgspec.convert(degan.settings.parse(text), tuple[Fingerprint, ...])
    except msgspec.ValidationError:
        raise UsageError(f"privacy.identities: expected a list of fingerprints, found {text}; correct it") from None


@console.command("degan")
def main(argv: list[str]) -> int:
    """Returns 0 once this site has answered, even with a refusal."""
    parser = console.Parser(prog="python -m degan.features.study.stats", description=__doc__)
    parser.add_argument("worker", type=int)
    parser.add_argument("--config", required=True, metavar="FILE")
    parser.add_argument("--out", required=True, type=Path, metavar="DIR", help="the run folder")
    parser.add_argument("--site-folder", required=True, type=Path, metavar="DIR", help="outlives the request")
    parser.add_argument("--set", action="append", default=[], metavar="a.b=c")
    parser.add_argument("--code", metavar="FILE")
    parser.add_argument("--share", required=True, choices=get_args(Share))
    parser.add_argument("--min-count", type=int, default=MIN_COUNT)
    parser.add_argument("--min-sites", type=int, default=MIN_SITES)
    parser.add_argument("--identities", type=_parse_fingerprints, default=(), help="as privacy.identities, for the sum")
    options = parser.parse_args(argv)
    if options.min_count < LOWEST_MIN_COUNT:
        raise UsageError(f"min_count: expected at least {LOWEST_MIN_COUNT}, found {options.min_count}; raise it")

    worker = options.worker
    settings = degan.settings.load(options.config, [*options.set, "run.record=true"], code=options.code).at_site(worker)
    statistics.check(settings)
    home = options.out / f"w{worker}"
    home.mkdir(parents=True, exist_ok=True)
    write_atomically(options.out / FILE, degan.settings.dump(settings))
    log = Console()
    log.set_worker(worker, settings.seats)
    log.log_to(home / "log.txt")
    if settings.data.name == "own":
        user_code.use(options.code)

    with degan_wording(is_site=True):
        try:
            outgoing = outgoing_of(settings)._replace(kinds=of_statistics(options.share))
            with contextlib.closing(connect.open_briefly(settings, worker, home, outgoing=outgoing)) as gate:
                answer(
                    settings,
                    worker,
                    RelayBoard(gate, settings, absent_workers, options.out / ANSWER_FILE),
                    options,
                    log.log,
                )
        except PeersError as error:
            raise UsageError(str(error)) from None
    log.record("finished")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
