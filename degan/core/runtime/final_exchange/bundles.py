"""Bundles: each worker's vectors after its last step, at its node and in the folders of the workers that gather them.

    keep      our bundle, as the others will read it -> our folder
    publish   our folder -> our node, where the bundle stays readable for a day after our end
    gather    the others' nodes -> our folder, until all are there, or enough at the deadline (`quorum`)

`degan.core.runtime.deployment.BundleDelivery` says whether a bundle also reaches readers that its worker has not met.

Weights are sent with the configured codec, unless it would erase their training (`rounding`). Running statistics
and metadata are sent raw. A bundle that is damaged, has a different architecture, or is not finite is dropped and
counted.

Invariants: a bundle is written once, and read once by each worker that gathers. A restarted worker finds the bundles in
its folder, and needs no peer.
"""

import contextlib
import json
import math
import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from degan.algorithms import Received
from degan.core.runtime.connect import agreed_values, fingerprint
from degan.core.runtime.context import Context
from degan.core.runtime.final_exchange.bundle import FOLDER, Bundle, BundleError
from degan.core.runtime.final_exchange.rounding import BundleRounding, RoundedOrRaw
from degan.core.runtime.rehearsal import Sizes
from degan.errors import UsageError
from degan.outgoing import fields as outgoing_fields
from degan.settings.schema.modes.one_shot import AtTheEnd
from degan.storage.runs.lines import read_object
from degan.training.learner.codecs import build_codec
from degan.training.learner.gradient_learner import UNTRAINED_PREFIX
from degan.training.learner.protocol import stepped
from degan.training.optim.names import BUFFERS, split
from degan.utils.atomic import write_atomically
from degan.utils.integer_vectors import holds_integers
from peers import activity
from peers.board import Board
from peers.bus.interface import Bus
from peers.bus.states import METADATA_KIND
from peers.errors import BusError, MessageError
from peers.membership.lease import live_leases
from peers.vectors.reduce import weighted_sum
from peers.wire.layout import WholeVectors
from peers.wording import names

BOARD = "bundle"
RECORD_FILE = "exchange.json"
# Without `mode.deadline_s`, how long a student waits after the latest step of a missing worker.
STALL_TIMEOUT_S = 3600.0
POLL_S = 0.5
# The number of samples from which the mean and standard deviation of the images are estimated.
STATISTICS_SAMPLES = 1000


class BundleLayout:
    """The layout of a bundle: an algorithm's vectors, with the running statistics (BatchNorm) split off.

    Args:
        given: the sizes of the vectors that the algorithm's `give` returns, by name.
        networks: the sizes of all networks' vectors, by name. A vector with the name and size of a network has
            running statistics at its end.
        model: the numbers of parameters and of running statistics in `Algorithm.model`, and in any vector of its size.

    Attributes:
        parts: the names and sizes of the parts of each of the algorithm's vectors.
        weights, rest: the parts that are sent with the codec, and the parts that are sent raw.
    """

    def __init__(self, given: Sizes, networks: Mapping[str, int], model: tuple[int, int]):
        self.parts: dict[str, Sizes] = {}
        for name, size in given.items():
            network_sizes = networks.get(name, 0), networks.get(f"{name}.{BUFFERS}", 0)
            trained, statistics = next((both for both in (network_sizes, model) if sum(both) == size), (size, 0))
            self.parts[name] = {name: trained, f"{name}.{BUFFERS}": statistics}
        self.sizes = {part: size for parts in self.parts.values() for part, size in parts.items()}
        self.rest = {
            part: size for part, size in self.sizes.items() if part.endswith(f".{BUFFERS}") or holds_integers(part)
        }
        self.weights = {part: size for part, size in self.sizes.items() if part not in self.rest}

    def split(self, vectors: Mapping[str, np.ndarray]) -> dict[str, np.ndarray]:
        result: dict[str, np.ndarray] = {}
        for name, parts in self.parts.items():
            result |= split(vectors[name], parts, parts)
        return result

    def joined(self, vectors: Mapping[str, np.ndarray], name: str) -> np.ndarray:
        """The inverse of `split`, for one vector; a copy."""
        return np.concatenate([vectors[part] for part in self.parts[name]])

    def board_layout(self, digest: bytes, mode: AtTheEnd, is_raw: bool = False) -> WholeVectors:
        """The layout of a bundle at a node: the weights use the codec, and the statistics are raw."""
        kinds = {name: (size, build_codec("raw" if is_raw else mode.codec)) for name, size in self.weights.items()}
        kinds |= {name: (size, build_codec("raw")) for name, size in self.rest.items()}
        return RoundedOrRaw(digest, kinds, frozenset({METADATA_KIND}))


class Bundles:
    """The bundles in the folder of one worker.

    Args:
        record: see `read_record`.

    Attributes:
        is_kept: whether this worker has written its own bundle, so its last step is done.
        workers: the workers whose bundles are in the folder; empty until all have been gathered.
        counts: the number of late or dropped bundles, by reason.
        wait_s: how long this worker has waited for bundles.
    """

    def __init__(self, context: Context, layout: BundleLayout, record: dict[str, Any]):
        assert context.deployment is not None, "assemble has chosen one"
        self._context, self._layout, self._record = context, layout, record
        self._delivery = context.deployment.bundles
        self._mode = context.settings.mode_as(AtTheEnd)
        self._log = context.log
        self._rounding = BundleRounding(build_codec(self._mode.codec), context.learner, layout.weights)
        self.counts = Counter[str]()
        self.wait_s = 0.0

    @property
    def is_kept(self) -> bool:
        return bool(self._record)

    @property
    def is_withheld(self) -> bool:
        return bool(self._record.get("is_withheld"))

    @property
    def workers(self) -> list[int]:
        return list(self._record.get("workers", []))

    @property
    def _folder(self) -> Path:
        assert self._context.home is not None, "a worker has a folder"
        return self._context.home / FOLDER

    # --- this worker's bundle -----------------------------------------------------------------

    def keep(self, vectors: Mapping[str, np.ndarray]) -> None:
        """Write our bundle as the others will read it, and note that this worker has done its steps."""
        parts = self._layout.split(vectors)
        rounded = self._rounding.rounded(parts)
        if rounded is None:
            self._log(f"sends its bundle raw, because mode.codec: {self._mode.codec} would erase its small updates")
        self._as_bundle(rounded or parts).write(self._folder)
        self._write_record({} if rounded else {"is_raw": True})

    def withhold(self) -> None:
        """Instead of `keep`: publish an empty bundle, so that nobody waits. This worker does without its own too."""
        self._folder.mkdir(parents=True, exist_ok=True)
        self._write_record({"is_raw": True, "is_withheld": True})

    def _empty_bundle(self) -> Bundle:
        vectors = {name: np.zeros(size, np.float32) for name, size in self._layout.sizes.items()}
        return Bundle(self._context.worker, vectors, (0.0,) * _classes(self._context), math.nan, (), ())

    def _as_bundle(self, vectors: dict[str, np.ndarray]) -> Bundle:
        """Our bundle, with the metadata of this worker's data."""
        context = self._context
        counts = np.asarray(context.peer_info["histogram"], float)
        if not self._mode.share_histograms:
            counts = (counts > 0).astype(float)
        mean: tuple[float, ...] = ()
        std: tuple[float, ...] = ()
        if _channels(context):
            assert context.shard is not None, "a worker has its samples"
            samples = context.shard.take(np.arange(min(STATISTICS_SAMPLES, len(context.shard)))).samples
            mean = tuple(samples.mean(dim=(0, 2, 3)).tolist())
            std = tuple(samples.std(dim=(0, 2, 3)).clamp(min=1e-3).tolist())
        return Bundle(context.worker, vectors, tuple(counts.tolist()), _accuracy(context), mean, std)

    def _write_record(self, fields: dict[str, Any]) -> None:
        self._record = self._record | {"digest": run_digest(self._context)} | fields
        write_atomically(self._folder / RECORD_FILE, json.dumps(self._record))

    def own(self) -> Bundle:
        """Our bundle. Raises UsageError: it cannot be read."""
        return self._read(self._context.worker)

    def publish(self, bus: Bus) -> None:
        """Write our bundle to our node."""
        own = self._empty_bundle() if self.is_withheld else self.own()
        context = self._context
        facts = own.facts
        if not context.outgoing.sends("summary") and not self.is_withheld:
            facts = outgoing_fields.without_summary(facts, context.outgoing.sends("samples"))

        def post(more: dict[str, Any]) -> None:
            board = self._board(bus, is_raw=bool(self._record.get("is_raw")))
            board.post(facts | more, own.vectors, keep_s=context.outgoing.terms.retention_s)

        shape = {"sample_shape": list(context.learner.sample_shape), "classes": _classes(context)}
        self._delivery.publish(bus, post, shape)

    def _board(self, bus: Bus, is_raw: bool = False) -> Board:
        digest = bytes.fromhex(run_digest(self._context))
        return Board(bus, BOARD, self._layout.board_layout(digest, self._mode, is_raw))

    # --- the peers' bundles -------------------------------------------------------------------

    def has_finished_site(self, bus: Bus) -> bool:
        """Whether a peer that this worker need not meet has published a compatible bundle. Raises BusError."""
        for peer, incarnation in self._delivery.publishers(bus).items():
            with contextlib.suppress(BundleError, MessageError):
                if self._fetch(bus, peer, incarnation) is not None:
                    return True
        return False

    def gather(self, bus: Bus, incarnations: dict[int, str]) -> None:
        """Read the bundles of the others, or only some of them if this worker is asked to stop.

        Args:
            incarnations: each worker's last known incarnation; updated in place.

        Raises:
            UsageError: too few have arrived in time.
            StopRequestedError: as in `BundleDelivery.gives_up`.
        """
        started_s = trained_s = time.monotonic()
        steps = dict[int, int]()
        me = self._context.worker
        workers = self._context.settings.workers
        missing = set(range(workers)) - {me}
        refused = {me: "it is withheld"} if self.is_withheld else dict[int, str]()
        retried = set[int]()
        gone_since = dict[int, float]()
        quorum = math.ceil(self._mode.quorum * workers)
        lease_s = self._context.settings.bus.lease_s
        while missing:
            leases = live_leases(bus, missing)
            incarnations.update({peer: lease.incarnation for peer, lease in leases.items()})
            gone_since = {peer: gone_since.get(peer, time.monotonic()) for peer in missing - leases.keys()}
            incarnations.update(self._delivery.publishers(bus))
            for peer in sorted(missing & incarnations.keys()):
                try:
                    bundle = self._fetch(bus, peer, incarnations[peer])
                    if bundle is None:
                        continue
                    bundle.write(self._folder)
                except BusError:
                    continue
                except (BundleError, MessageError) as error:
                    if isinstance(error, MessageError) and error.is_damage and peer not in retried:
                        # It was corrupted in transit; read it once more.
                        retried.add(peer)
                        continue
                    refused[peer] = str(error)
                    self.counts[error.reason] += 1
                    self._log(f"the bundle of worker {peer} is left out: {error}")
                missing.discard(peer)
            now = time.monotonic()
            activity.current().note_waiting(now - started_s)
            arrived = workers - len(missing)
            latest = {peer: lease.step for peer, lease in leases.items()}
            if self._mode.deadline_s is None and not latest.items() <= steps.items():
                trained_s = now
            steps |= latest
            timeout_s = self._mode.deadline_s or STALL_TIMEOUT_S
            is_overdue = now - trained_s >= timeout_s
            are_gone = all(now - gone_since.get(peer, now) > lease_s for peer in missing)
            if (is_overdue or are_gone) and arrived >= quorum:
                break
            if is_overdue:
                raise UsageError(
                    f"{arrived} of {workers} bundles arrived within {timeout_s:g} s "
                    f"(mode.deadline_s), and mode.quorum requires {quorum}; worker {names(missing)} is missing. "
                    "Raise the deadline, or lower the quorum"
                )
            if self._delivery.gives_up(bus, self._context.is_leaving(), names(missing)):
                return
            self._context.tell(f"waiting for the bundle of worker {names(missing)}")
            time.sleep(POLL_S if missing else 0.0)
        self.wait_s += time.monotonic() - started_s
        if missing:
            self.counts["late"] += len(missing)
            self._log(f"continuing without the bundle of worker {names(missing)}")
        usable = sorted(set(range(workers)) - missing - refused.keys())
        self._write_record({"workers": usable, "late": sorted(missing), "refused": refused})

    def _fetch(self, bus: Bus, peer: int, incarnation: str) -> Bundle | None:
        """Fetch a worker's bundle; None if it is not published yet. Raises BusError, MessageError, BundleError."""
        post = self._board(bus).fetch(peer, incarnation)
        context = self._context
        if post is None:
            return None
        return Bundle.checked(
            peer, post.vectors, post.fields, self._layout.sizes, _classes(context), _channels(context)
        )

    # --- for the algorithm --------------------------------------------------------------------

    def _read(self, worker: int) -> Bundle:
        context = self._context
        return Bundle.read(self._folder, worker, self._layout.sizes, _classes(context), _channels(context))

    def received(self) -> Received:
        """The vectors of all workers whose bundles are here, read from their files when they are asked for."""
        layout = self._layout
        weights = sample_fractions({worker: sum(self._read(worker).counts) for worker in self.workers}, self._mode)

        def vectors(worker: int) -> dict[str, np.ndarray]:
            stored = self._read(worker).vectors
            return {name: layout.joined(stored, name) for name in layout.parts}

        def mean(name: str) -> np.ndarray:
            size = sum(layout.parts[name].values())
            weighted = ((weight, vectors(worker)[name]) for worker, weight in weights.items())
            return weighted_sum(weighted, np.empty(size, np.float32))

        return Received(weights, dict.fromkeys(weights, 0), vectors, mean)


def sample_fractions(samples: dict[int, float], mode: AtTheEnd) -> dict[int, float]:
    """Each worker's fraction of all samples; equal fractions if the workers do not send their sample counts."""
    if not mode.share_histograms:
        samples = dict.fromkeys(samples, 1.0)
    return {worker: count / sum(samples.values()) for worker, count in samples.items()}


def _accuracy(context: Context) -> float:
    """The test accuracy of this worker's classifier; NaN if it trains none."""
    if context.settings.classifier is None or context.evaluator is None:
        return math.nan
    metrics = {metric.name: metric.value for metric in stepped(context.learner).measure(context.evaluator.evaluate)}
    accuracy = metrics.get("accuracy")
    return accuracy if isinstance(accuracy, float) else math.nan


def _classes(context: Context) -> int:
    return len(context.peer_info["histogram"])


def _channels(context: Context) -> int:
    """The channels of an image; 0 if the samples are not images."""
    shape = context.learner.sample_shape
    return shape[0] if len(shape) == 3 else 0


def run_digest(context: Context) -> str:
    """The digest of all agreed values, which identifies the files of this run.

    The hashes of frozen parameters are left out, because earlier versions did not include them.
    """
    return fingerprint(_agreed(context)).hex()


def _agreed(context: Context) -> dict[str, Any]:
    facts = {name: fact for name, fact in context.facts.items() if not name.startswith(UNTRAINED_PREFIX)}
    return agreed_values(context.settings, context.learner, facts)


def read_record(context: Context) -> dict[str, Any]:
    """The record of an earlier incarnation of this worker in the same run; empty if there is none."""
    record = {} if context.home is None else read_object(context.home / FOLDER / RECORD_FILE)
    # The digests in existing run folders were computed from the value ranges themselves.
    ranges = {name: fact for name, fact in context.facts.items() if name.startswith(outgoing_fields.RANGE_PREFIX)}
    return record if record.get("digest") in (run_digest(context), fingerprint(_agreed(context) | ranges).hex()) else {}
