"""The folder of a site's service.

| path | content |
| --- | --- |
| policy.yaml | the `Policy` |
| log.txt | the service's decisions, and thus everything that it has reported to the study |
| NUMBER/ | an experiment's run folder |
| NUMBER.TIME/ | that of an experiment which has lost its number |
| keys/ | the site's identity for secure sums, and the identities that it has pinned; shared by all experiments |
| queue/records.json | the `ServiceState` |
| queue/copy | the signed index and experiments, as a `QueueCopy` |
| queue/NUMBER.yaml, queue/NUMBER.txt | its submitted settings, and its worker's output |
| queue/NUMBER.retry | the operator's request to run it again; it holds the `hold` that this approves |
| queue/sums-recorded | marks that the sums in this folder are in the record of exact sums |
| files/ | attached code and weights |
"""

from pathlib import Path
from typing import Literal

import msgspec

from degan.errors import UsageError, os_errors
from degan.features.study.invitation import Invitation
from degan.features.study.relay.relay_queue import SiteState, State
from degan.features.study.submission import Submission
from degan.utils.atomic import PRIVATE, write_atomically
from degan.utils.paths import run_folder

Additions = dict[Literal["classes", "partners", "differences", "identities"], tuple[str, ...] | Literal["all"]]


class ApprovalRequest(msgspec.Struct, frozen=True, omit_defaults=True):
    """What an experiment needs the operator to approve.

    Attributes:
        digest: the digest of its code and of all free text passed to the code; "" if the code needs no approval.
        code: the SHA-256 of the attached code.
        arguments: that free text by setting.
        kinds: a description of each kind of data that the policy does not list.
        additions: by key of the policy, the values that an approval adds to it.
        reasons: a sentence on each addition. It may describe the site's data, so it is never published.
        is_lost: whether it is about `ServiceState.hold`.
        folds: under `approve_each`, names the experiments of one grid that differ only in `data.fold`.
    """

    digest: str = ""
    code: str = ""
    arguments: dict[str, str] = {}
    kinds: dict[str, str] = {}
    additions: Additions = {}
    reasons: tuple[str, ...] = ()
    is_lost: bool = False
    folds: str = ""

    @property
    def subject(self) -> ApprovalRequest:
        """Equal for the requests that one answer settles."""
        return msgspec.structs.replace(self, reasons=())


class ExperimentRecord(msgspec.Struct, omit_defaults=True):
    """What a site remembers of one experiment.

    Attributes:
        state, reason, needs, contributors, exposed, digest, is_lost, serial, seen: as in `SiteState`.
        is_final: whether only the operator can change the state. Otherwise it follows the policy.
        has_begun: whether its worker has been started; it then no longer expires.
        crashes: how often its worker has exited with an error.
        ended: when its worker last ended, in seconds since 1970.
    """

    state: State = "unseen"
    reason: str = ""
    request: ApprovalRequest | None = None
    is_final: bool = False
    has_begun: bool = False
    is_lost: bool = False
    crashes: int = 0
    ended: float = 0.0
    needs: tuple[str, ...] = ()
    contributors: tuple[str, ...] = ()
    exposed: tuple[str, ...] = ()
    digest: str = ""
    serial: int = 0
    seen: dict[str, int] = {}

    def reopened(self) -> ExperimentRecord:
        return ExperimentRecord(has_begun=self.has_begun, digest=self.digest, serial=self.serial, seen=self.seen)

    def published(self) -> SiteState:
        """What the organiser and the other sites see."""
        asked = self.request.additions.keys() if self.request else ()
        reason = self.reason or ("its sums leave out a new identity until that is approved" if asked else "")
        shared = msgspec.convert(self, SiteState, from_attributes=True)
        return msgspec.structs.replace(shared, reason=reason, is_sum_held=bool({*asked} - {"classes"}))


class Doubt(msgspec.Struct, omit_defaults=True):
    """Which privacy charges a site may have lost; see `degan.features.study.service.charges`.

    Attributes:
        last: the number of the newest experiment that it covers.
        is_certain: whether the site itself is known to have lost state, and not only the relay.
        is_restarted: whether its service has restarted, perhaps on a restored disk.
        heard, unheard: the partners that have returned their charges since, and those that are still needed.
        settled: the digests of the experiments that need no further partner.
        is_approved: whether the operator lets the site continue without the `unheard`.
    """

    last: int = 0
    is_certain: bool = False
    is_restarted: bool = False
    heard: list[str] = []
    unheard: tuple[str, ...] = ()
    settled: list[str] = []
    is_approved: bool = False

    def __str__(self) -> str:
        loss = "it has lost state" if self.is_certain else "the relay has lost state, perhaps with this site"
        if self.is_restarted and not self.is_certain:
            loss = "its service has restarted, perhaps from a backup"
        seats = ", ".join(self.unheard)
        return f"this site's spent budget is unknown: {loss}, and {seats} may know charges that its ledger lacks"

    @property
    def is_open(self) -> bool:
        return bool(self.unheard) and not self.is_approved


class ServiceState(msgspec.Struct):
    """What a service remembers; `degan.features.study.service.memory` checks it.

    Attributes:
        serial: grows with each change.
        path, policy: the service's folder, and the text of its last valid policy.
        sums, lacking: at the last check, the seat's sums in the ledger, and the mu^2 of its runs that it lacked.
        lost: how the service has found state missing or older, until its operator approves.
        relay_loss: the serial of the last `RelayLoss` that `doubt` accounts for.
    """

    study: str
    site: str
    service: str
    records: dict[int, ExperimentRecord]
    serial: int = 0
    path: str = ""
    policy: str = ""
    sums: int = 0
    lacking: float = 0.0
    lost: str = ""
    relay_loss: int = 0
    doubt: Doubt = msgspec.field(default_factory=Doubt)

    @property
    def hold(self) -> str:
        """The loss of state that waits for the operator's approval; "" if none does."""
        return self.lost or (str(self.doubt) if self.doubt.is_open else "")


class ServiceFolder:
    def __init__(self, path: Path):
        self.path = path
        self.policy = path / "policy.yaml"
        self.keys = path / "keys"
        self.files = path / "files"
        self._queue = path / "queue"
        self.copy = self._queue / "copy"
        self._records = self._queue / "records.json"

    @staticmethod
    def of(invited: Invitation, out: str | None) -> ServiceFolder:
        return ServiceFolder(run_folder(out, f"{invited.study}-{invited.site}-service").absolute())

    def run(self, number: int) -> Path:
        return self.path / f"{number:04d}"

    def settings(self, number: int) -> Path:
        return self._queue / f"{number:04d}.yaml"

    def output(self, number: int) -> Path:
        return self._queue / f"{number:04d}.txt"

    def code(self, digest: str) -> Path:
        return self.files / f"{digest}.json"

    def weights(self, submission: Submission) -> Path:
        return self.files / f"{submission.weights}-{submission.manifest[:16]}" / "model.safetensors"

    def retry(self, number: int) -> Path:
        return self._queue / f"{number:04d}.retry"

    def retries(self) -> list[int]:
        return sorted(int(path.stem) for path in self._queue.glob("*.retry") if path.stem.isdecimal())

    def open(self, invited: Invitation, new_id: str) -> str:
        """Create the folder if it is new; returns the ID of its service.

        Raises:
            UsageError: it holds something else, or cannot be written.
        """
        other = f"{self.path} holds something other than the service of {invited.site} in this study"
        with os_errors(f"cannot write to {self.path}", "choose another --out"):
            if not self._records.exists():
                if self.path.exists() and {*self.path.iterdir()} - {self.policy, self._queue}:
                    raise UsageError(f"{other}; choose another --out")
                self._queue.mkdir(parents=True, exist_ok=True)
                self.save(ServiceState(invited.identity, invited.site, new_id, {}))
            for path in (self.keys, self.files):
                path.mkdir(exist_ok=True)
        stored = self.read()
        if (stored.study, stored.site) != (invited.identity, invited.site):
            raise UsageError(f"{other}; choose another --out")
        return stored.service

    def save(self, state: ServiceState) -> None:
        """Raises OSError."""
        write_atomically(self._records, msgspec.json.encode(state), mode=PRIVATE)

    def read(self) -> ServiceState:
        """Raises UsageError."""
        try:
            return msgspec.json.decode(self._records.read_bytes(), type=ServiceState)
        except FileNotFoundError, NotADirectoryError:
            raise UsageError(
                f"{self.path} is not the folder of a service; name the --out of `degan serve`, or work where that runs"
            ) from None
        except (OSError, msgspec.DecodeError) as error:
            raise UsageError(f"cannot read {self._records}: {error}; restore it, or choose another --out") from None
