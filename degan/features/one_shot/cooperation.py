"""Students that share the work (`cooperate`): each batch of images is made by one of them, and read by the others.

A hash of the batch's number ranks the students; the first live student makes the batch. Each student takes the
batches in order, and instead of waiting makes its share of the upcoming batches. The images are in the state hash of
their maker, as bytes of pixels and labels.

Invariants: a batch is a function of its number, so any student can make any batch. It does so when the maker is
gone, has passed this batch and does not keep it any more, or takes twice as long as this student would. So nobody waits
for a batch that will not come.
"""

import contextlib
import hashlib
import math
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
import numpy as np
import torch

from degan.data.base import to_floats
from degan.features.one_shot.makers import SyntheticBatch
from degan.features.one_shot.pool import pixels_of
from degan.utils.atomic import write_atomically
from peers.bus.interface import Bus
from peers.errors import BusError, MessageError
from peers.membership.lease import live_leases

# The field with the number of batches that a student has taken, and the fields of the batches.
POSITION_FIELD, BATCH_FIELD = "pictures:at", "pictures:{}"
# The metrics that a batch may have.
METRIC_NAMES = ("teacher", "loss", "seconds", "teacher_accuracy", "student_accuracy")
# How many of its batches a student keeps for the others.
MAX_SHARED_BATCHES = 64
POLL_S = 0.5
# The minimum wait for a batch of another student before this one makes it.
MIN_WAIT_S = 10.0


class PackedBatch(msgspec.Struct, forbid_unknown_fields=True):
    """A batch as it is sent: the raw bytes of its uint8 pixels and int16 labels, and its metrics."""

    pixels: bytes
    labels: bytes
    figures: dict[str, float | None]


class Cooperation:
    """Shares the synthesis of batches with the other students.

    Args:
        workers: the workers that have students, this one included.
        shape: the shape of a batch's pixels, (batch, channels, height, width).
        folder: stores the batches that were made but are not in the pool yet.
    """

    def __init__(
        self,
        bus: Bus,
        workers: Sequence[int],
        shape: tuple[int, ...],
        classes: int,
        folder: Path,
        log: Callable[[str], None],
    ):
        self._bus = bus
        self._me = bus.worker
        self._workers = [one for one in workers if one != bus.worker]
        self._shape, self._classes, self._folder, self._log = shape, classes, folder, log
        # The last known incarnations: what a worker has made can be read after it exits.
        self._incarnations: dict[int, str] = {}
        self._published: list[int] = []
        # How long this student's last batch took, and the (peer, batch) pairs that failed validation.
        self._last_batch_s = 0.0
        self._rejected = set[tuple[int, int]]()
        folder.mkdir(parents=True, exist_ok=True)
        for path in sorted(folder.glob("*.batch")):
            self._put(int(path.stem), path.read_bytes())

    def take(
        self,
        number: int,
        last: int,
        make: Callable[[int], SyntheticBatch],
        tell: Callable[[str], None],
        is_leaving: Callable[[], bool],
    ) -> SyntheticBatch | None:
        """Get the next batch for the pool; None if this worker is asked to stop before the batch is ready.

        Args:
            number: the batch's index; all earlier batches have been taken.
            last: the exclusive upper bound of the batch indices that are needed soon.
            make: makes a batch.
            tell: called with a progress message while this student waits.
        """
        # The previous batch is in the pool by now.
        self._path(number - 1).unlink(missing_ok=True)
        self._write({POSITION_FIELD: b"%d" % number})
        began = time.monotonic()
        while not is_leaving():
            live = self._live_positions()
            batch = self._find_batch(number)
            if batch is not None:
                return batch
            maker = self._maker(number, live)
            has_passed = live.get(maker, 0) > number
            is_late = time.monotonic() - began > max(MIN_WAIT_S, 2 * self._last_batch_s)
            mine = [one for one in range(number, last) if self._maker(one, live) == self._me]
            wanted = [number] if has_passed or is_late else mine
            missing = next((one for one in wanted if self._find_batch(one) is None), None)
            if missing is None:
                tell(f"waiting for batch {number + 1} of the images, from worker {maker}")
                time.sleep(POLL_S)
            else:
                started = time.monotonic()
                self._keep(missing, make(missing))
                self._last_batch_s = time.monotonic() - started
        return None

    def _maker(self, number: int, live: dict[int, int]) -> int:
        """The worker that makes a batch: the live worker with the lowest hash for this batch number."""
        return min([self._me, *live], key=lambda worker: hashlib.sha256(b"%d %d" % (number, worker)).digest())

    def _live_positions(self) -> dict[int, int]:
        """The other students that are making images now, and how many batches each has taken."""
        taken_by_peer = {}
        for peer, lease in live_leases(self._bus, self._workers).items():
            self._incarnations[peer] = lease.incarnation
            # Unreachable students are treated as absent; each side makes its own images.
            with contextlib.suppress(BusError, MessageError):
                position = self._bus.get_state(peer, lease.incarnation, [POSITION_FIELD]).get(POSITION_FIELD, b"")
                if position.isdigit():
                    taken_by_peer[peer] = int(position)
        return taken_by_peer

    def _find_batch(self, number: int) -> SyntheticBatch | None:
        """A batch that this worker or another one has made."""
        if self._path(number).exists():
            return self._unpack(self._path(number).read_bytes())
        name = BATCH_FIELD.format(number)
        for peer, incarnation in self._incarnations.items():
            if (peer, number) in self._rejected:
                continue
            try:
                payload = self._bus.get_state(peer, incarnation, [name]).get(name)
                if payload is not None:
                    return self._unpack(payload)
            except BusError, MessageError:
                continue
            except ValueError as error:
                self._rejected.add((peer, number))
                self._log(f"batch {number} of worker {peer} is left out: {error}")
        return None

    def _unpack(self, payload: bytes) -> SyntheticBatch:
        """Decode a batch. Raises ValueError: it is not a batch of this experiment."""
        try:
            packed = msgspec.msgpack.decode(payload, type=PackedBatch)
        except msgspec.MsgspecError as error:
            raise ValueError(f"it cannot be read ({error})") from None
        if len(packed.pixels) != math.prod(self._shape) or len(packed.labels) != 2 * self._shape[0]:
            raise ValueError("its images or labels have the wrong size")
        if any(
            name not in METRIC_NAMES or (value is not None and not abs(value) < 1e9)
            for name, value in packed.figures.items()
        ):
            raise ValueError("its metadata is invalid")
        labels = np.frombuffer(packed.labels, "<i2").astype(np.int64)
        if labels.min() < 0 or labels.max() >= self._classes:
            raise ValueError("its labels are out of range")
        metrics = {name: math.nan if value is None else value for name, value in packed.figures.items()}
        pixels = np.frombuffer(packed.pixels, np.uint8).reshape(self._shape)
        return SyntheticBatch(to_floats(pixels.copy()), torch.from_numpy(labels), metrics)

    def _keep(self, number: int, batch: SyntheticBatch) -> None:
        """Write a batch for this worker's pool, and for the others."""
        labels = batch.labels.cpu().numpy().astype("<i2").tobytes()
        payload = msgspec.msgpack.encode(PackedBatch(pixels_of(batch.images).tobytes(), labels, {**batch.figures}))
        write_atomically(self._path(number), payload)
        self._put(number, payload)

    def _put(self, number: int, payload: bytes) -> None:
        self._write({BATCH_FIELD.format(number): payload})
        self._published.append(number)
        while len(self._published) > MAX_SHARED_BATCHES:
            name = BATCH_FIELD.format(self._published.pop(0))
            try:
                self._bus.delete_state([name])
            except BusError as error:
                self._log(f"cannot delete {name}: {error}")

    def _write(self, fields: dict[str, bytes]) -> None:
        try:
            self._bus.put_state(fields)
        except BusError as error:
            self._log(f"cannot share this worker's images with the other students: {error}")

    def _path(self, number: int) -> Path:
        return self._folder / f"{number}.batch"
