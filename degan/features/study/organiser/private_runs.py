"""The private experiments to which each seat was invited, for `degan.features.privacy.earlier_runs`."""

import msgspec

from degan.features.privacy import earlier_runs
from degan.features.privacy.earlier_runs import EarlierRun
from degan.features.study.organiser.commands import Organiser
from degan.features.study.organiser.study_folder import folder_errors
from degan.features.study.relay.relay_queue import DROPPED_OUT
from degan.features.study.service import schedule
from degan.features.study.service.charges import full_charge
from degan.settings import Experiment
from degan.storage.runs.provenance import training_seats
from degan.utils.atomic import PRIVATE, write_atomically

FILE = "private.json"


class PrivateRuns:
    """One seat's list, at an invitation to `settings`, with the sites' `security`. Raises UsageError."""

    def __init__(self, organiser: Organiser, settings: Experiment, seat: str):
        self._organiser = organiser
        self._seat = seat
        self._file = organiser.folder / FILE
        self._invited: dict[str, list[EarlierRun]] = {}
        if self._file.exists():
            with folder_errors(organiser.folder):
                self._invited = msgspec.json.decode(self._file.read_bytes(), type=dict[str, list[EarlierRun]])

        self._new = None
        if settings.has_epsilon and seat in training_seats(settings):
            self._new = EarlierRun.of(settings, seat)

    def files(self) -> dict[str, str]:
        """The invitation's file with the seat's other private experiments, if there are any."""
        runs = [run for run in self._invited.get(self._seat, []) if run != self._new] + self._submitted()
        return {earlier_runs.FILE: msgspec.json.encode(runs).decode()} if runs else {}

    def save(self) -> None:
        """Add the invitation's experiment."""
        runs = self._invited.setdefault(self._seat, [])
        if self._new is not None and self._new not in runs:
            runs.append(self._new)
            with folder_errors(self._organiser.folder):
                write_atomically(self._file, msgspec.json.encode(self._invited), mode=PRIVATE)

    def _submitted(self) -> list[EarlierRun]:
        with folder_errors(self._organiser.folder):
            submissions = self._organiser.queue.submissions()
        states = schedule.about(submissions, self._organiser.states)

        runs = []
        for submission in submissions:
            trainers = submission.seats[: submission.trainers]
            answer = schedule.state_of(states, self._seat, submission.number)
            has_stayed_out = answer.state in DROPPED_OUT and not answer.has_begun
            if submission.has_epsilon and self._seat in trainers and not has_stayed_out:
                for receipt, charge in full_charge(submission, self._seat, self._organiser.relay_url).items():
                    key = earlier_runs.key_of(receipt, trainers)
                    runs.append(EarlierRun(key, submission.name, receipt, charge, is_submitted=True))
        return runs
