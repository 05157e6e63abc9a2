"""Compares a worker's experiment with its peers', and decides who must stop if they differ. No I/O.

If the run needs all workers, a difference stops both sides at once. With `begin_with`, and in a study, the fault may be
the peer's, so the peer is left out. A worker then stops only once its own group is known to have the wrong experiment;
until then both groups wait for more workers.

A worker may leave some values open. Once the run has begun, a difference in these stops nobody: the worker with the
lower `Standing` begins again with the other's values, and the other waits for that.
"""

from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

from peers.errors import DisagreementError, OtherValuesError
from peers.options import Options
from peers.types import Lease
from peers.wording import term

# How an error names `Description.samples`.
SAMPLES = "data (digest of the samples)"
# The field of a hello's `peer_info` with values that two workers compare only if both have them.
INFERRED = "inferred"


class Description(NamedTuple):
    """One worker's experiment. `Rendezvous` and its `Policy` describe the fields."""

    agreed: dict[str, Any]
    also_agreed: dict[str, Any] | None
    implied: Mapping[str, Any]
    changed: Collection[str] | None
    samples: tuple[str, str] | None


class Standing(NamedTuple):
    """How far a worker is part of the run, from its lease and hello. The open values of the greater one hold."""

    is_training: bool
    newest_step: int
    precedence: float
    has_taken_values: bool
    minus_worker: int

    @classmethod
    def of(cls, worker: int, is_training: bool, hello: Mapping[str, Any]) -> Standing:
        newest_step = max(map(int, hello["checkpoints"]), default=0)
        precedence = hello.get("precedence")
        if not isinstance(precedence, int | float):
            precedence = 0.0
        return cls(is_training, newest_step, precedence, "has_taken_values" in hello, -worker)

    @property
    def has_begun(self) -> bool:
        return self.is_training or self.newest_step > 0 or self.has_taken_values


class MismatchedPeer(NamedTuple):
    """A peer with a different experiment: its incarnation, the values that differ, and a message about them."""

    incarnation: str
    values: dict[str, Any]
    message: str


class Comparison:
    """One worker's side of the comparison.

    Args:
        workers: the number of workers.
        visible: how many of them this worker can see.

    Attributes:
        mismatched: the peers that are left out.
        hello: this worker's, once it is published.
    """

    def __init__(
        self, worker: int, own: Description, workers: int, visible: int, options: Options, log: Callable[[str], None]
    ):
        self._worker = worker
        self._own = own
        self._workers = workers
        self._visible = visible
        self._options = options
        self._log = log
        self._values = own.agreed | (own.also_agreed or {})
        # Whether a mismatch may be the peer's fault, and so is not immediately fatal for this worker.
        self._is_tolerant = options.begin_with is not None or own.changed is not None
        self.mismatched: dict[int, MismatchedPeer] = {}
        self.hello: dict[str, Any] = {"checkpoints": []}

    def forget(self, peer: int) -> None:
        """The next incarnation of a peer may have other settings."""
        self.mismatched.pop(peer, None)

    def agrees(self, peer: int, lease: Lease, hello: dict[str, Any], is_alive: bool = True) -> bool:
        """Whether a peer's hello is valid, and shows the same experiment.

        Args:
            is_alive: False if the lease may be that of a dead worker, whose values nobody takes.

        Raises:
            DisagreementError: it differs, and the peer cannot be left out.
            OtherValuesError: this worker must take some of the peer's values.
        """
        own = self._own
        try:
            theirs = {**own.implied, **hello["agreed"], **hello.get("also_agreed", {})}
        except KeyError, TypeError:
            return False
        if not all(isinstance(key, str) for key in theirs):
            return False

        ours = {**own.implied, **self._values}
        if own.samples is not None and (samples := self._other_samples(peer, hello)):
            ours[SAMPLES], theirs[SAMPLES] = own.samples[0], samples
        our_inferred, their_inferred = _inferred(self.hello), _inferred(hello)
        for key in our_inferred.keys() & their_inferred.keys():
            ours[key], theirs[key] = our_inferred[key], their_inferred[key]
        different = sorted(key for key in ours.keys() | theirs.keys() if ours.get(key) != theirs.get(key))
        if not different:
            return True

        our_standing = Standing.of(self._worker, False, self.hello)
        their_standing = Standing.of(peer, lease.is_training, hello)
        if their_standing > our_standing and their_standing.has_begun and (keys := _open_in(self.hello, different)):
            if is_alive:
                raise OtherValuesError(peer, keys, {key: theirs[key] for key in keys if key in theirs})
            return False
        if our_standing > their_standing and our_standing.has_begun and _open_in(hello, different):
            return False

        named = [key for key in different if key in own.implied] or different[:3]
        differences = "; ".join(f"{key} is {ours.get(key)!r} here and {theirs.get(key)!r} there" for key in named)
        message = (
            f"worker {self._worker} and worker {peer} ({lease.host.split('/', 1)[0]}, process "
            f"{lease.pid}) have different experiments: {differences}"
        )
        mismatch = MismatchedPeer(lease.incarnation, {key: theirs.get(key) for key in different}, message)
        if not self._is_tolerant or set(different) & set(own.changed or ()):
            raise self._error(peer, mismatch)
        self._log(f"{message}; starting without worker {peer}, unless the majority agrees with it")
        self.mismatched[peer] = mismatch
        return False

    def _other_samples(self, peer: int, hello: dict[str, Any]) -> str:
        """The digest of a peer's samples, if they certainly differ from this worker's; else empty."""
        match self._own.samples, hello.get("samples"):
            case (ours, our_platform), [str(theirs), platform] if ours != theirs:
                if platform == our_platform:
                    return theirs
                self._log(
                    f"warning: the samples of worker {peer} differ from this worker's; its processor or libraries may "
                    "only round differently, but check that both have the same dataset"
                )
        return ""

    def check_run_keys(self, key_mismatches: Mapping[int, str], alike: int, is_timed_out: bool) -> None:
        """Raise DisagreementError if a peer has a different run key; `key_mismatches` has the reason for each.

        If peers can be left out, raise only if they outnumber the `alike` workers, or the wait for all has timed out.
        """
        is_final = is_timed_out and self._options.begin_with is None
        if self._is_tolerant and not is_final and len(key_mismatches) <= alike:
            return
        for peer, why in key_mismatches.items():
            raise DisagreementError(
                f"worker {self._worker} and worker {peer} cannot read each other's messages: {why}; give "
                f"all the same {term('run_key')} (if worker {peer} is not running any more, its lease ends "
                f"within {self._options.lease_s:g} s)"
            )

    def must_yield(
        self,
        leases: Mapping[int, Lease | None],
        agreeing: set[int],
        is_timed_out: bool,
        is_beating: Callable[[Lease], bool],
    ) -> bool:
        """Whether a group with a different experiment has priority: it is larger, or ties with a lower worker number.

        Args:
            agreeing: the workers that agree with this one, itself included.
            is_timed_out: whether `timeout_s` has passed since the last worker arrived.
            is_beating: whether a lease's worker is known to be alive.

        Raises:
            DisagreementError: such a group has most of the seats or is training, or the wait for all workers has timed
                out.
        """
        present = {
            peer: (mismatch, lease)
            for peer, mismatch in sorted(self.mismatched.items())
            if (lease := leases.get(peer)) is not None and lease.incarnation == mismatch.incarnation
        }
        needed = self._options.begin_with or self._workers
        # Require two training workers as evidence, because a single one may have started alone with its own
        # `begin_with`. But on a graph, only one peer may be visible.
        min_training = min(2, needed, self._visible)
        is_over = is_timed_out and self._options.begin_with is None
        must_yield = False
        for peer, (mismatch, _) in present.items():
            group = [lease for other, lease in present.values() if other.values == mismatch.values]
            training = [lease for lease in group if lease.is_training and is_beating(lease)]
            if is_over or len(training) >= min_training or 2 * len(group) > self._workers:
                raise self._error(peer, mismatch)
            must_yield |= len(group) >= needed and (len(group), -group[0].worker) > (len(agreeing), -min(agreeing))
        return must_yield

    def _error(self, peer: int, mismatch: MismatchedPeer) -> DisagreementError:
        error = DisagreementError(mismatch.message)
        error.peer = peer
        error.ours = {key: self._values.get(key) for key in mismatch.values}
        error.theirs = mismatch.values
        return error


def _inferred(hello: Mapping[str, Any]) -> dict[str, Any]:
    match hello:
        case {"peer_info": {"inferred": dict(values)}}:
            return values
    return {}


def _open_in(hello: Mapping[str, Any], keys: list[str]) -> list[str]:
    """Those of the keys that a worker leaves to the run."""
    left = hello.get("open")
    return [key for key in keys if key in left] if isinstance(left, list) else []
